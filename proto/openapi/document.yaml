# The hand-written part of the OpenAPI description. Routes from http.yaml are merged in.
openapi: 3.0.3
info:
  title: Fanfare over HTTP
  version: v1
  description: |
    REST endpoints for FanfareService and TaskService, and Server-Sent Events for subscribers.

    Field names are snake_case, and positions are EPOCH-SEQUENCE strings. A payload is text in
    `payload` if it is UTF-8, and Base64 in `payload_base64` otherwise. Other values follow the
    protobuf JSON mapping, so 64-bit integers (such as task IDs) are strings. Unknown fields are
    rejected. RPC requests with a body need Content-Type: application/json. In a query string,
    pass each RPC parameter at most once.

    The same port serves the Connect protocol and gRPC-Web at
    /fanfare.v1.SERVICE/METHOD, and gRPC over cleartext HTTP/2.
    The client-streaming RPCs, PublishPipeline, Session and Work, need the gRPC port.
  license:
    name: Apache 2.0
    url: https://www.apache.org/licenses/LICENSE-2.0
servers:
  - url: /
tags:
  - name: Event streams
    description: Server-Sent Events as specified by WHATWG, for EventSource and fetch.
  - name: Server
security:
  - {}
  - bearer: []
paths:
  /v1/events/{channel}/{scope}:
    get:
      operationId: SubscribeEvents
      tags: [Event streams]
      summary: Subscribes to one stream.
      description: |
        Each frame is sent as an event with the frame's event type. A durable frame's event
        ID is its position. Event types that start with "fanfare." are notices about the
        subscription. To resume without loss or duplicates, send the last ID received in
        Last-Event-ID.
      parameters:
        - name: channel
          in: path
          required: true
          description: The channel. For a name that contains a slash, use /v1/events.
          schema: {type: string}
        - name: scope
          in: path
          required: true
          description: The scope. For an empty scope, use /v1/events.
          schema: {type: string}
        - $ref: '#/components/parameters/after'
        - $ref: '#/components/parameters/last'
        - $ref: '#/components/parameters/from'
        - $ref: '#/components/parameters/format'
        - $ref: '#/components/parameters/heartbeat'
        - $ref: '#/components/parameters/reconnect'
        - $ref: '#/components/parameters/perStream'
        - $ref: '#/components/parameters/eventIds'
        - $ref: '#/components/parameters/join'
        - $ref: '#/components/parameters/member'
        - $ref: '#/components/parameters/lastEventID'
      security: &subscriberSecurity
        - {}
        - bearer: []
        - cookie: []
        - signature: []
      responses: &events
        '200':
          description: The event stream. On a transient error, the server sends a retry delay and ends the response, so that EventSource reconnects.
          content:
            text/event-stream:
              schema: {type: string}
        '204':
          description: The stream is closed or sealed and the client has read it to the end. Do not reconnect.
        default:
          $ref: '#/components/responses/Problem'
    post:
      operationId: PublishRaw
      tags: [Event streams]
      summary: Publishes the request body as one frame.
      description: Browsers may call this only from the server's own origin or one listed in --http-allowed-origin.
      parameters:
        - {name: channel, in: path, required: true, schema: {type: string}}
        - {name: scope, in: path, required: true, schema: {type: string}}
        - $ref: '#/components/parameters/eventType'
        - $ref: '#/components/parameters/seal'
        - $ref: '#/components/parameters/ephemeral'
        - $ref: '#/components/parameters/idempotencyKey'
      requestBody: &rawBody
        description: The payload, up to 1 MiB by default. Content-Type becomes the frame's content type.
        content:
          '*/*':
            schema: {type: string, format: binary}
      responses: &published
        '200':
          description: The frame was published.
          content:
            application/json:
              schema: {$ref: '#/components/schemas/PublishResponse'}
        default:
          $ref: '#/components/responses/Problem'
  /v1/events:
    get:
      operationId: SubscribeManyEvents
      tags: [Event streams]
      summary: Subscribes to one or more streams.
      description: |
        Like /v1/events/{channel}/{scope}, but supports names with slashes, empty scopes,
        and up to 50 streams per connection. With several streams, each event ID lists all
        their positions in URL order. The parameters `after.N`, `last.N` and `from.N` set the
        start of the N-th stream, counted from 0.
      parameters:
        - name: channel
          in: query
          description: The channel, when subscribing to a single stream.
          schema: {type: string}
        - name: scope
          in: query
          description: The scope, when subscribing to a single stream. May be empty.
          schema: {type: string}
        - name: stream
          in: query
          description: CHANNEL/SCOPE, repeated for each stream, instead of channel and scope. Percent-encode each part, then encode the value as a query parameter.
          explode: true
          schema:
            type: array
            maxItems: 50
            items: {type: string}
        - $ref: '#/components/parameters/after'
        - $ref: '#/components/parameters/last'
        - $ref: '#/components/parameters/from'
        - $ref: '#/components/parameters/format'
        - $ref: '#/components/parameters/heartbeat'
        - $ref: '#/components/parameters/reconnect'
        - $ref: '#/components/parameters/perStream'
        - $ref: '#/components/parameters/eventIds'
        - $ref: '#/components/parameters/join'
        - $ref: '#/components/parameters/member'
        - $ref: '#/components/parameters/lastEventID'
      security: *subscriberSecurity
      responses: *events
    post:
      operationId: PublishRawByQuery
      tags: [Event streams]
      summary: Publishes the request body to the stream named in the query.
      parameters:
        - {name: channel, in: query, required: true, schema: {type: string}}
        - {name: scope, in: query, schema: {type: string}}
        - $ref: '#/components/parameters/eventType'
        - $ref: '#/components/parameters/seal'
        - $ref: '#/components/parameters/ephemeral'
        - $ref: '#/components/parameters/idempotencyKey'
      requestBody: *rawBody
      responses: *published
  /v1/watch:
    get:
      operationId: WatchEvents
      tags: [Event streams]
      summary: Follows the newest frame of every stream under up to 50 scope prefixes.
      description: Each response sends every set, a fanfare.synced event for each, and then the changes.
      parameters:
        - {name: channel, in: query, required: true, description: One for each watch., schema: &names {type: array, maxItems: 50, items: {type: string}}}
        - {name: prefix, in: query, required: true, description: One for each channel. It may be empty., schema: *names}
        - $ref: '#/components/parameters/heartbeat'
        - $ref: '#/components/parameters/reconnect'
      security: *subscriberSecurity
      responses:
        '200':
          description: The event stream.
          content:
            text/event-stream:
              schema: {type: string}
        default:
          $ref: '#/components/responses/Problem'
  /v1/signed-url:
    post:
      operationId: SignURL
      tags: [Event streams]
      summary: Creates a short-lived event stream URL that needs no other credential.
      description: |
        Use this with EventSource, which cannot set headers. The caller's token or cookie must
        permit subscribing to the streams. The server must run with --signed-url-key-file.
      security:
        - {}
        - bearer: []
        - cookie: []
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: Has either streams or watches.
              properties:
                watches:
                  type: array
                  minItems: 1
                  maxItems: 50
                  items:
                    type: object
                    required: [channel, prefix]
                    properties:
                      channel: {type: string}
                      prefix: {type: string}
                streams:
                  type: array
                  minItems: 1
                  maxItems: 50
                  items:
                    type: object
                    required: [channel]
                    properties:
                      channel: {type: string}
                      scope: {type: string}
                      join:
                        type: string
                        description: If present, the URL joins the stream with this info. Requires the presence permission.
                seconds:
                  type: integer
                  minimum: 0
                  maximum: 3600
                  description: The lifetime in seconds of the URL and its connections, at most 3600. If it is 0 or omitted, the lifetime is 60 seconds.
      responses:
        '200':
          description: The signed URL.
          content:
            application/json:
              schema:
                type: object
                required: [url, expires]
                properties:
                  url:
                    type: string
                    description: The path and query, including the signature. Clients may append the parameters `after`, `last`, `from`, `format`, `heartbeat`, `per_stream`, `event_ids` and `reconnect`.
                  expires:
                    type: string
                    format: date-time
                    description: When the URL expires and its connections end.
        default:
          $ref: '#/components/responses/Problem'
  /healthz:
    get:
      operationId: Readiness
      tags: [Server]
      summary: Reports whether the server is ready, with reasons if it is not.
      security: [{}]
      responses:
        '200': &jsonSuccess
          description: Success.
          content:
            application/json:
              schema: {type: object}
        '503':
          description: The server is not ready.
          content:
            application/json:
              schema: {type: object}
  /livez:
    get:
      operationId: Liveness
      tags: [Server]
      summary: Reports that the process is running.
      security: [{}]
      responses:
        '200': *jsonSuccess
  /openapi.json:
    get:
      operationId: Description
      tags: [Server]
      summary: Returns this OpenAPI document.
      security: [{}]
      responses:
        '200': *jsonSuccess
components:
  parameters:
    after:
      name: after
      in: query
      description: Start after this position (EPOCH-SEQUENCE). With several streams, give one position for each, in the format of an event ID.
      schema: {type: string}
    last:
      name: last
      in: query
      description: Replay this many of the newest frames.
      schema: {type: integer, format: int64, minimum: 0}
    from:
      name: from
      in: query
      description: Start with the oldest retained frame (the default), or deliver only new frames.
      schema: {type: string, enum: [oldest, live]}
    format:
      name: format
      in: query
      description: With json, each event's data is an object that includes the frame's metadata. A single stream defaults to plain; several streams always use json.
      schema: {type: string, enum: [plain, json]}
    heartbeat:
      name: heartbeat
      in: query
      description: |
        By default, heartbeats are SSE comments, which EventSource does not expose. With
        "event", the server sends a fanfare.heartbeat event on connect and then periodically.
        Its data is {"interval_ms": N, "retry_in_ms": M}, where N is the time until the next
        heartbeat and M is the value of the SSE retry field. Treat the connection as dead
        after two or three missed heartbeats.
      schema: {type: string, enum: [comment, event], default: comment}
    reconnect:
      name: reconnect
      in: query
      description: CAUSE,STALE_MS,FAILED_FETCHES tells the server's log why the client is back, for how long it was not current, and how many of its fetches failed. CAUSE is closed, silent, token, refused, offline or fetch. No value fails the request.
      schema: {type: string}
    perStream:
      name: per_stream
      in: query
      description: Makes the streams independent. The format is JSON, each stream's events have its `index` in the URL, and a forbidden or invalid stream gets `fanfare.error` while the others continue.
      schema: {type: boolean, default: false}
    eventIds:
      name: event_ids
      in: query
      description: If false, events have no ID, which would hold every stream's position. Requires `per_stream=true`.
      schema: {type: boolean, default: true}
    join:
      name: join
      in: query
      description: Be a member of every stream in the request, with this info, which may be empty. The parameter join.N joins only the N-th stream, counted from 0. Requires the presence permission.
      schema: {type: string}
    member:
      name: member
      in: query
      description: The name under which to join. With a token, the name is the token's subject.
      schema: {type: string}
    eventType:
      name: event_type
      in: query
      description: The frame's event type.
      schema: {type: string}
    seal:
      name: seal
      in: query
      description: Seal the stream after this frame. Requires the seal permission.
      schema: {type: boolean}
    ephemeral:
      name: ephemeral
      in: query
      description: Deliver the frame without storing it.
      schema: {type: boolean}
    idempotencyKey:
      name: Idempotency-Key
      in: header
      description: Up to 255 bytes. A retry with the same key returns the original position.
      schema: {type: string}
    lastEventID:
      name: Last-Event-ID
      in: header
      description: The last event ID received. It overrides the parameters `after`, `last` and `from`.
      schema: {type: string}
  responses:
    Problem:
      description: An error.
      content:
        application/json:
          schema: {$ref: '#/components/schemas/Problem'}
  schemas:
    Problem:
      type: object
      required: [code, message]
      properties:
        code:
          type: string
          description: The gRPC status code in lowercase.
          example: invalid_argument
        message:
          type: string
          description: A human-readable description.
        reason:
          type: string
          description: The name of an ErrorReason enum value, without the ERROR_REASON_ prefix. Absent if the error did not come from FanfareService or TaskService.
          example: INVALID_FIELD
        field:
          type: string
          description: The path of the invalid field.
        metadata:
          type: object
          description: Additional values, depending on the reason.
          additionalProperties: {type: string}
        retry_in_ms:
          type: integer
          description: Milliseconds to wait before retrying. Absent if the server suggests no delay. A retry after STREAM_LOCKED can still succeed.
  securitySchemes:
    bearer:
      type: http
      scheme: bearer
      bearerFormat: JWT
    cookie:
      type: apiKey
      in: cookie
      name: token
      description: The cookie named by --http-cookie.
    signature:
      type: apiKey
      in: query
      name: signature
      description: The signature issued by /v1/signed-url.
