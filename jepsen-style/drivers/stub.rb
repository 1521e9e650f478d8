# The driver of a plain Ruby stub, set up as in docs/how-to/applications/other-languages.md. faults/languages/drivers.py has the protocol.
require "json"
require "securerandom"
require "raftcache/v1/kv_services_pb"
include Raftcache::V1

CONFIG, KEYS, ADDRESSES = ARGV
KV = KvService::Stub.new("ipv4:#{ADDRESSES}", :this_channel_is_insecure, channel_args: {
  "grpc.service_config" => File.read(CONFIG),
  "grpc.keepalive_time_ms" => 2000,
  "grpc.keepalive_timeout_ms" => 2000,
  "grpc.http2.ping_timeout_ms" => 2000,
  "grpc.http2.max_pings_without_data" => 0,
  "grpc.max_reconnect_backoff_ms" => 2000,
})

def run(op:, key:, value: nil, **)
  metadata = KEYS == "keys" ? { "idempotency-key" => SecureRandom.uuid } : {}
  case op
  when "increment" then { result: KV.increment(IncrementRequest.new(key: key), metadata: metadata).value }
  when "read" then { result: KV.get(GetRequest.new(key: key)).entry&.value }
  when "write"
    KV.put(PutRequest.new(key: key, value: value), metadata: metadata)
    { result: nil }
  end
rescue GRPC::BadStatus => error
  { error: error.message, reason: error.metadata["raftcache-reason"], definite: error.metadata["raftcache-definite"] == "true" }
end

Thread.abort_on_exception = true
$stdout.sync = true
$stdin.each_line do |line|
  request = JSON.parse(line, symbolize_names: true)
  Thread.new { $stdout.write("#{JSON.generate({ id: request[:id], **run(**request) })}\n") }
end
