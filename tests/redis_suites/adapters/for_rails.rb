# Prepares the process of Rails' tests.

require_relative "for_minitest"

ENV["REDIS_URLS"] = [0, 1].map { |database| "redis://127.0.0.1:#{PLAN["port"]}/#{database}" }.join(",")
$LOADED_FEATURES << "bundler/setup.rb" # The system's gems will do; the Gemfile names those of all of Rails.

Redis.prepend(Module.new do
  # The setting that docs/how-to/applications/redis-clients.md asks for: Rails waits one second, which is less than an election.
  def initialize(options = {})
    super(options.merge(read_timeout: 5))
  end
end)
