# A Sidekiq application with default settings. It reads its URL from REDIS_URL.
#
# Sidekiq loads this file to run the jobs. Running it directly enqueues them and checks the results.
require "sidekiq"
require "sidekiq/api"
require "sidekiq/metrics/query"

class RecordJob
  include Sidekiq::Job

  def perform(name)
    Sidekiq.redis { |redis| redis.rpush("recorded", name) }
  end
end

class FailingJob
  include Sidekiq::Job

  def perform
    raise "expected"
  end
end

def wait_until(description)
  deadline = Time.now + 120
  until yield
    abort "timed out waiting for #{description}" if Time.now > deadline
    sleep 0.05
  end
end

def recorded
  Sidekiq.redis { |redis| redis.lrange("recorded", 0, -1) }
end

# Sidekiq stores histograms of execution times with BITFIELD.
def measured_jobs
  metrics = Sidekiq::Metrics::Query.new.for_job("RecordJob", minutes: 10)
  metrics.job_results["RecordJob"].hist.values.flatten.sum
end

if $PROGRAM_NAME == __FILE__
  names = (1..100).map(&:to_s)
  names.first(50).each { |name| RecordJob.perform_async(name) }
  RecordJob.perform_bulk(names.last(50).map { |name| [name] })
  RecordJob.perform_in(0.5, "scheduled")
  FailingJob.perform_async

  wait_until("the jobs") { recorded.sort == (names + ["scheduled"]).sort }
  wait_until("the retry") { Sidekiq::RetrySet.new.size == 1 }
  wait_until("the heartbeat") { Sidekiq::ProcessSet.new.size == 1 }
  wait_until("the statistics") { Sidekiq::Stats.new.processed > 100 }
  # Sidekiq can drop the measurement of a job that ends during a heartbeat.
  wait_until("the metrics") { measured_jobs.between?(90, 101) }
  Sidekiq::RetrySet.new.each(&:kill)
  abort "the job is not in the dead set" unless Sidekiq::DeadSet.new.size == 1
  abort "INFO has no version" unless Sidekiq.default_configuration.redis_info["redis_version"]
end
