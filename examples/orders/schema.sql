-- The shop's tables and role. Run this as the owner of the fanfare schema. It is
-- idempotent.

create schema if not exists shop;

create table if not exists shop.orders (
  order_id bigint generated always as identity primary key,
  version  int    not null default 1,
  status   text   not null default 'open' check (status in ('open', 'paid', 'canceled')),
  cents    bigint not null check (cents > 0),
  receipt  text   not null -- identifies the last transaction that changed the order
);

-- An audit log written by a trigger. It records committed changes independently of
-- Fanfare, for comparison with what subscribers receive.
create table if not exists shop.order_log (
  log_id   bigint generated always as identity primary key,
  order_id bigint not null,
  version  int    not null,
  status   text   not null,
  cents    bigint not null,
  receipt  text   not null
);

create or replace function shop.log_order() returns trigger language plpgsql as $$
begin
  insert into shop.order_log (order_id, version, status, cents, receipt)
  values (new.order_id, new.version, new.status, new.cents, new.receipt);
  return null;
end $$;

create or replace trigger log_order after insert or update on shop.orders
  for each row execute function shop.log_order();

-- A real application would log in with this role. To avoid a password, the example uses
-- SET ROLE instead, so the current user must be a member of the role.
do $$
begin
  if not exists (select from pg_roles where rolname = 'orders_app') then
    create role orders_app nologin;
  end if;
end $$;
grant orders_app to current_user;

grant usage on schema shop to orders_app;
grant select, insert, update on shop.orders to orders_app;
grant select, insert on shop.order_log to orders_app;

-- Publishing needs only these two grants, and no access to Fanfare's tables.
grant usage on schema fanfare to orders_app;
grant execute on function fanfare.publish to orders_app;
