ENV["RAILS_ENV"] = "test"
require_relative "../config/environment"
require "rails/test_help"

class Ticket < ActiveRecord::Base; end

class TicketTest < ActiveSupport::TestCase
  parallelize(workers: 2)

  %w[acme globex initech umbrella].each do |tenant|
    test "a new ticket signals #{tenant}" do
      Ticket.create!(tenant_id: tenant)
      assert_equal [tenant], Ticket.connection.select_values("select scope from fanfare.pending_frames()")
    end
  end
end
