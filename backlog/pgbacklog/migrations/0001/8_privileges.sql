do $$
begin
  -- New functions are executable by PUBLIC, so revoke that in the same transaction.
  execute format('revoke all on all functions in schema %I from public', current_schema());
  execute format('revoke all on all tables in schema %I from public', current_schema());
end $$;
