# Runs a Sidekiq process with default settings on two queues, and checks it through Sidekiq's own API.

require "minitest/autorun"
require "rack/mock"
require "securerandom"
require "sidekiq/api"
require "sidekiq/web"
require_relative "jobs"

WORKER = spawn("sidekiq", "-r", File.expand_path("jobs.rb", __dir__), "-q", "urgent", "-q", "default")
Minitest.after_run do
  Process.kill("TERM", WORKER)
  Process.wait(WORKER)
end

class SidekiqTest < Minitest::Test
  WAIT_SECONDS = 120 # A first retry comes after up to 25 s, and Sidekiq looks for due jobs every 5 s.

  def setup = @key = SecureRandom.hex

  def notes = Sidekiq.redis { |redis| redis.lrange(@key, 0, -1) }

  def wait_until
    deadline = Time.now + WAIT_SECONDS
    until (result = yield)
      flunk "not within #{WAIT_SECONDS} s" if Time.now > deadline
      sleep 0.2
    end
    result
  end

  def test_every_job_of_two_queues_runs_once
    100.times { |number| Note.set(queue: number.even? ? "urgent" : "default").perform_async(@key, number) }
    Note.perform_bulk((100...500).map { |number| [@key, number] })
    wait_until { notes.size >= 500 }
    assert_equal [*0...500], notes.map(&:to_i).sort
    wait_until { Sidekiq::Stats.new.processed >= 500 }
  end

  def test_a_scheduled_job_runs_when_it_is_due
    later = Note.perform_in(3600, @key, "later")
    Note.perform_in(2, @key, "soon")
    wait_until { notes.any? }
    assert_equal ["soon"], notes
    assert Sidekiq::ScheduledSet.new.find_job(later).delete
    assert_nil Sidekiq::ScheduledSet.new.find_job(later)
  end

  def test_a_failed_job_is_retried
    id = FailOnce.perform_async(@key)
    assert_equal "the first attempt fails", wait_until { Sidekiq::RetrySet.new.find_job(id) }["error_message"]
    wait_until { Sidekiq.redis { |redis| redis.get(@key) } == "2" }
    assert_nil Sidekiq::RetrySet.new.find_job(id)
  end

  def test_a_job_without_retries_dies_and_can_be_revived
    id = FailOnce.set(retry: 0).perform_async(@key)
    wait_until { Sidekiq::DeadSet.new.find_job(id) }.retry
    wait_until { Sidekiq.redis { |redis| redis.get(@key) } == "2" }
    assert_nil Sidekiq::DeadSet.new.find_job(id)
  end

  def test_heartbeats_show_the_process_and_its_work
    id = Hold.perform_async(@key)
    wait_until { Sidekiq::WorkSet.new.any? { |_, _, work| work["payload"]["jid"] == id } }
    assert_includes Sidekiq::ProcessSet.new.map { |process| process["pid"] }, WORKER
    Sidekiq.redis { |redis| redis.rpush(@key, "go on") }
    wait_until { Sidekiq::WorkSet.new.size.zero? }
  end

  def test_a_queue_can_be_listed_and_cleared
    ids = Note.set(queue: @key).perform_bulk((0...120).map { |number| [@key, number] })
    queue = Sidekiq::Queue.new(@key)
    assert_equal ids.reverse, queue.map(&:jid)
    assert queue.find_job(ids[60]).delete
    assert_equal 119, queue.size
    queue.clear
    refute_includes Sidekiq::Queue.all.map(&:name), @key
  end

  def test_the_web_interface_shows_every_page
    browser = Rack::MockRequest.new(Sidekiq::Web)
    %w[/ /busy /queues /queues/default /retries /scheduled /morgue /stats].each do |path|
      assert_equal 200, browser.get(path, "rack.session" => {}).status, path
    end
  end
end
