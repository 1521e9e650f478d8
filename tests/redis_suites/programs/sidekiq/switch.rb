# A job for `sidekiq -r`, and a producer that enqueues one for each line of its input (`../../switch.py`).

require "sidekiq"

$stdout.sync = true

class Report
  include Sidekiq::Worker

  def perform(job)
    sleep ENV.fetch("JOB_SECONDS").to_f
    $stdout.write("finished #{job}\nok\n")
  end
end

unless Sidekiq.server?
  $stdin.each_line do |line|
    job, delay_seconds = line.split
    delay_seconds == "0" ? Report.perform_async(job) : Report.perform_in(delay_seconds.to_i, job)
    $stdout.write("enqueued #{job}\nok\n")
  end
end
