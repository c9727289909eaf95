# The application for Sidekiq. The program `sidekiq` loads it too.
require "sidekiq"

options = { url: ENV.fetch("APP_URL") }
sentinels = ENV.fetch("APP_SENTINELS").split.map { |address| address.split(":") }.map { |host, port| { host: host, port: port.to_i } }
options[:sentinels] = sentinels unless sentinels.empty?
Sidekiq.configure_server { |config| config.redis = options }
Sidekiq.configure_client { |config| config.redis = options }
Sidekiq.logger.level = :error
Redis.silence_deprecations = true
Redis.sadd_returns_boolean = false # only silences a warning

class Double
  include Sidekiq::Worker

  def perform(number)
    sleep ENV.fetch("APP_JOB_SECONDS").to_f
    File.write(ENV.fetch("APP_JOURNAL"), "#{number}\n", mode: "a")
  end
end

unless Sidekiq.server?
  $stdout.sync = true
  $stdin.each_line do |line|
    if ARGV[0] == "schedule"
      Sidekiq::Client.push_bulk("class" => Double, "args" => Array.new(100) { |n| [line.to_i + n] }, "at" => Time.now.to_f)
    else
      Double.perform_async(line.to_i)
    end
    puts "ok"
  rescue => error
    puts error.inspect.tr("\n", " ")
  end
end
