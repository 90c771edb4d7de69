class CreateTickets < ActiveRecord::Migration[6.1]
  def change
    create_table(:tickets) { |t| t.text :tenant_id }
  end
end
