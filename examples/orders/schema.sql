create schema if not exists shop;

create table if not exists shop.orders (
  id       int generated always as identity (start with 1001) primary key,
  customer text not null,
  item     text not null,
  cents    int not null check (cents >= 0),
  status   text not null default 'placed' check (status in ('placed', 'paid', 'shipped'))
);

-- These triggers are the only code in the example that publishes. They send every committed
-- change to the channel "orders". PostgreSQL fires triggers in name order, so the "0_"
-- prefix makes them fire first.
create or replace trigger "0_fanfare" after insert or update or delete on shop.orders
  for each row execute function fanfare.send_row('orders');
create or replace trigger "0_fanfare_truncate" before truncate on shop.orders
  execute function fanfare.send_row('orders');
