# The jobs that checks.rb enqueues, and that a Sidekiq process runs. Each leaves its result in Redis.

require "sidekiq"

class Note
  include Sidekiq::Worker

  def perform(list, value) = Sidekiq.redis { |redis| redis.rpush(list, value) }
end

class FailOnce
  include Sidekiq::Worker

  def perform(counter)
    raise "the first attempt fails" if Sidekiq.redis { |redis| redis.incr(counter) } == 1
  end
end

class Hold
  include Sidekiq::Worker

  def perform(list) = Sidekiq.redis { |redis| redis.blpop(list, timeout: 120) }
end
