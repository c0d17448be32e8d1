# The application for Puma, with the middleware that Rails has by default.
require "json"
require "rack"

use Rack::MethodOverride

run(lambda do |env|
  request = Rack::Request.new(env)
  served = { method: request.request_method, path: request.path_info, url: request.base_url + request.path,
             client: request.ip, api_key: env["HTTP_API_KEY"] }
  File.write(ENV.fetch("JOURNAL"), "#{served.to_json}\n", mode: "a")
  [200, {}, ["served"]]
end)
