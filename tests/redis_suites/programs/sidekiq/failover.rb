# Enqueues jobs through Sentinel for a Sidekiq process, which prints `ok` for each (`../../failover.py`).

require "sidekiq"

LOGIN = { username: ENV.fetch("REDIS_USER"), password: ENV.fetch("REDIS_PASSWORD") }.freeze
REDIS = {
  url: "rediss://mymaster/3",
  sentinels: ENV.fetch("SENTINEL_PORTS").split.map { |port| { host: "localhost", port: port.to_i, **LOGIN } },
  ssl_params: { ca_file: ENV.fetch("REDIS_CA") },
  **LOGIN
}.freeze
Sidekiq.configure_server { |config| config.redis = REDIS.dup }
Sidekiq.configure_client { |config| config.redis = REDIS.dup }
$stdout.sync = true

class Report
  include Sidekiq::Worker

  def perform = $stdout.write("ok\n")
end

unless Sidekiq.server?
  spawn("sidekiq", "-r", File.expand_path(__FILE__), "-c", "2")
  loop do
    begin
      Report.perform_async
    rescue Redis::BaseError, SystemCallError, OpenSSL::SSL::SSLError => e
      puts e.inspect
    end
    sleep 0.2
  end
end
