-- V1__fanfare.sql is the output of "fanfare migrate --print".

create table orders (id bigint primary key generated always as identity, state text not null, updated_at timestamptz not null);
create table order_history (id bigint primary key generated always as identity, order_id text not null, state text not null);

create table consumers (name text primary key, token text not null default '0-0', version bigint not null default 0);
insert into consumers (name) values ('history');

select fanfare.set_policy('orders', feed_backlog => 100000);
