-- The expressions that the other queries of streams share, in the syntax of text/template.
-- In all of them, s is a row of stream_states.

-- The first columns of a rowServer: whether the server is in recovery, and its origin.
{{define "server_identity" -}}
  0::bigint as kind, null::bigint as request, pg_is_in_recovery()::int::bigint as sequence, fanfare._current_origin() as epoch
{{- end}}

-- A whole rowServer, with the server's clock. As the first branch of a UNION, it also gives the
-- result's columns their names and types.
{{define "server_columns" -}}
  {{template "server_identity"}},
  null::bytea as payload, null::jsonb as headers,
  null::text as channel_or_content_type, null::text as scope_or_event_type,
  clock_timestamp() as created, null::timestamptz as updated, null::bigint[] as state_fields
{{- end}}

-- The columns that row.state decodes. The integers are packed into one array, because in a UNION,
-- each additional column would add a null to every frame's row.
{{define "state_columns" -}}
  s.channel, s.scope, s.created, s.updated,
  array[s.epoch, s.head, s.head_origin, s.floor, s.closed::int, s.ever_closed::int, s.previous_epoch,
        s.ephemeral::int, s.backlog, {{template "microseconds" "s.retention_age"}},
        s.base, s.base_origin, s.sealed::int] as state_fields
{{- end}}

-- The columns that row.frame decodes, from the row f of channel_frames.
{{define "frame_columns" -}}
  f.sequence, s.epoch # f.origin as epoch, f.payload, f.headers, f.content_type, f.event_type, f.created,
  null::timestamptz as updated, null::bigint[] as state_fields
{{- end}}

-- The unused columns of a row that is neither a state nor a frame.
{{define "no_content" -}}
  null as payload, null as headers, null as channel_or_content_type, null as scope_or_event_type,
  null as created, null as updated
{{- end}}

-- The origin of the given sequence. It is null below the floor and beyond the head. A missing row
-- takes the origin of the next frame; see backlog.Hole.
{{define "origin_at" -}}
  case when {{.}} = s.head then s.head_origin
       when {{.}} = s.floor then s.floor_origin
       when {{.}} between s.floor and s.head then
         coalesce((select f.origin from fanfare.channel_frames f
                    where f.stream_id = s.stream_id and f.sequence >= {{.}}
                    order by f.sequence limit 1), s.head_origin) end
{{- end}}

-- Whether the statement has run for more than the given number of milliseconds. The database's clock,
-- unlike a replica's, does not count round trips, planning or the wait for a connection. It does count
-- the time for which a full socket buffer blocks the sending of rows.
{{define "is_late" -}}
  (clock_timestamp() > (select statement_timestamp() + {{.}} * interval '1 ms'))
{{- end}}

-- The given interval in microseconds.
{{define "microseconds" -}}
  (extract(epoch from {{.}}) * 1000000)::bigint
{{- end}}
