# Gives tests in Ruby our port, and records each outcome.

require "json"
require "minitest"
require "redis"

PLAN = JSON.parse(File.read(ENV.fetch("SUITE_PLAN")))
ENV["REDIS_URL"] = "redis://127.0.0.1:#{PLAN["port"]}/0"

Redis.prepend(Module.new do
  def send_command(...)
    super.tap { $answered = true }
  end
end)

module Recorder
  RESULTS = []

  def self.wanted?(test) = PLAN["only"].empty? || PLAN["only"].include?(test)

  def run
    test = "#{self.class}::#{name}"
    _, reason = PLAN["left_out"].find { |pattern, _| test.match?(pattern) }
    RESULTS << { test: test, outcome: "left out", reason: reason } if reason
    return Minitest::Result.from(self) if reason || !Recorder.wanted?(test)

    super.tap { |result| RESULTS << { test: test, outcome: outcome_of(result), reason: result.failure&.message.to_s.scrub } }
  end

  # Minitest calls the test itself by `send`: commands of its setup and teardown do not count.
  def send(method, ...)
    return super unless method == name

    $answered = false
    super.tap { @online = $answered }
  end

  def outcome_of(result)
    return "skipped" if result.skipped?
    return "failed" unless result.passed?

    @online ? "passed" : "offline"
  end
end

Minitest::Test.prepend(Recorder)
Minitest.after_run do
  tests = Minitest::Runnable.runnables.flat_map { |group| group.runnable_methods.map { |name| "#{group}::#{name}" } }
  lines = [*Recorder::RESULTS, tests.count { |test| Recorder.wanted?(test) }]
  File.write(PLAN["results"], lines.map { |line| JSON.generate(line) }.join("\n"))
end
