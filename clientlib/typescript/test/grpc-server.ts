import type { TestContext } from 'node:test';

import { create } from '@bufbuild/protobuf';
import { fanfareServiceDefinition, PublishResponseSchema, taskServiceDefinition, type EnqueueRequest, type EnqueueResponse, type PublishPipelineRequest, type PublishPipelineResponse, type PublishRequest, type PublishResponse, type SubscribeRequest, type SubscribeResponse, type WorkRequest, type WorkResponse } from '@fanfare/client/protocol';
import { Server, ServerCredentials, type sendUnaryData, type ServerDuplexStream, type ServerOptions, type ServerUnaryCall, type ServerWritableStream } from '@grpc/grpc-js';

export type SubscribeCall = ServerWritableStream<SubscribeRequest, SubscribeResponse>;
export type PublishCall = ServerUnaryCall<PublishRequest, PublishResponse>;
export type WorkCall = ServerDuplexStream<WorkRequest, WorkResponse>;

/** The RPC handlers of a fake server. */
export interface Handlers {
  subscribe?(call: SubscribeCall): void;
  publishPipeline?(call: ServerDuplexStream<PublishPipelineRequest, PublishPipelineResponse>): void;
  publish?(call: PublishCall, done: sendUnaryData<PublishResponse>): void;
  enqueue?(call: ServerUnaryCall<EnqueueRequest, EnqueueResponse>, done: sendUnaryData<EnqueueResponse>): void;
  work?(call: WorkCall): void;
  /** Handles Health/Check, with encoded messages. */
  check?(call: ServerUnaryCall<Buffer, Buffer>, done: sendUnaryData<Buffer>): void;
}

const passThrough = (bytes: Buffer) => bytes;
const healthDefinition = {
  check: {
    path: '/grpc.health.v1.Health/Check',
    requestStream: false,
    responseStream: false,
    requestSerialize: passThrough,
    requestDeserialize: passThrough,
    responseSerialize: passThrough,
    responseDeserialize: passThrough,
  },
};

/** Runs a fake gRPC server until the test ends, and returns its address. */
export async function serve(t: TestContext, handlers: Handlers, options: ServerOptions = {}, host = '127.0.0.1', port = 0): Promise<string> {
  const server = new Server({ 'grpc.max_concurrent_streams': 100, ...options });
  for (const definition of [fanfareServiceDefinition, taskServiceDefinition, healthDefinition]) {
    server.addService(definition, { ...handlers });
  }
  t.after(() => server.forceShutdown());
  return new Promise((resolve, reject) => {
    server.bindAsync(`${host}:${port}`, ServerCredentials.createInsecure(), (error, boundPort) =>
      error ? reject(error) : resolve(`${host}:${boundPort}`));
  });
}

/** Responds to a publish with a fixed position: epoch 7, sequence 1. */
export function ackPublish(_: PublishCall, done: sendUnaryData<PublishResponse>): void {
  done(null, create(PublishResponseSchema, { position: { epoch: 7n, sequence: 1n } }));
}
