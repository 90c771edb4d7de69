development:
  url: <%= ENV["OWNER_DATABASE_URL"].sub("/helpdesk", "/rails_development") %>
test:
  url: <%= ENV["OWNER_DATABASE_URL"].sub("/helpdesk", "/rails_test") %>
