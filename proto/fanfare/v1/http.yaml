# REST routes for the unary RPCs, as a google.api.Service configuration. They are kept
# out of the .proto files so that generated clients do not depend on the google.api
# annotations. Both the HTTP gateway and the OpenAPI generator read this file.
type: google.api.Service
config_version: 3
http:
  rules:
    - selector: fanfare.v1.FanfareService.Publish
      post: /v1/publish
      body: "*"
    - selector: fanfare.v1.FanfareService.PublishBatch
      post: /v1/publish-batch
      body: "*"
    - selector: fanfare.v1.FanfareService.ReadFrames
      get: /v1/frames
    - selector: fanfare.v1.FanfareService.GetStream
      get: /v1/streams/get
    - selector: fanfare.v1.FanfareService.ListStreams
      get: /v1/streams
    - selector: fanfare.v1.FanfareService.GetOutbox
      get: /v1/outbox
    - selector: fanfare.v1.FanfareService.GetReplica
      get: /v1/replica
    - selector: fanfare.v1.FanfareService.CloseStream
      post: /v1/streams/close
      body: "*"
    - selector: fanfare.v1.FanfareService.SealStream
      post: /v1/streams/seal
      body: "*"
    - selector: fanfare.v1.FanfareService.GetPolicy
      get: /v1/policy
    - selector: fanfare.v1.FanfareService.ListPolicies
      get: /v1/policies
    - selector: fanfare.v1.FanfareService.SetPolicy
      patch: /v1/policy
      body: "*"
    - selector: fanfare.v1.FanfareService.Revoke
      post: /v1/revoke
      body: "*"
    - selector: fanfare.v1.FanfareService.GetPresence
      get: /v1/presence
    - selector: fanfare.v1.FanfareService.ReportPresence
      post: /v1/presence/report
      body: "*"
    - selector: fanfare.v1.TaskService.Enqueue
      post: /v1/tasks/enqueue
      body: "*"
    - selector: fanfare.v1.TaskService.ClaimTask
      post: /v1/tasks/claim
      body: "*"
    - selector: fanfare.v1.TaskService.CompleteTask
      post: /v1/tasks/complete
      body: "*"
    - selector: fanfare.v1.TaskService.FailTask
      post: /v1/tasks/fail
      body: "*"
    - selector: fanfare.v1.TaskService.ExtendTask
      post: /v1/tasks/extend
      body: "*"
    - selector: fanfare.v1.TaskService.RequeueTask
      post: /v1/tasks/requeue
      body: "*"
    - selector: fanfare.v1.TaskService.CancelTask
      post: /v1/tasks/cancel
      body: "*"
    - selector: fanfare.v1.TaskService.ListTasks
      get: /v1/tasks
    - selector: fanfare.v1.TaskService.ListGroups
      get: /v1/task-groups
