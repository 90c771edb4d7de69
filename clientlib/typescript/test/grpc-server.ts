import type { TestContext } from 'node:test';

import { create } from '@bufbuild/protobuf';
import { fanfareServiceDefinition, PublishResponseSchema, type PublishPipelineRequest, type PublishPipelineResponse, type PublishRequest, type PublishResponse, type SubscribeRequest, type SubscribeResponse } from '@fanfare/client/protocol';
import { Server, ServerCredentials, type sendUnaryData, type ServerDuplexStream, type ServerUnaryCall, type ServerWritableStream } from '@grpc/grpc-js';

export type SubscribeCall = ServerWritableStream<SubscribeRequest, SubscribeResponse>;
export type PublishCall = ServerUnaryCall<PublishRequest, PublishResponse>;

/** The RPC handlers of a fake server. */
export interface Handlers {
  subscribe?(call: SubscribeCall): void;
  publishPipeline?(call: ServerDuplexStream<PublishPipelineRequest, PublishPipelineResponse>): void;
  publish?(call: PublishCall, done: sendUnaryData<PublishResponse>): void;
}

/** Runs a fake gRPC server until the test ends, and returns its address. */
export async function serve(t: TestContext, handlers: Handlers, maxStreams = 100): Promise<string> {
  const server = new Server({ 'grpc.max_concurrent_streams': maxStreams });
  server.addService(fanfareServiceDefinition, { ...handlers });
  t.after(() => server.forceShutdown());
  return new Promise((resolve, reject) => {
    server.bindAsync('127.0.0.1:0', ServerCredentials.createInsecure(), (error, port) =>
      error ? reject(error) : resolve(`127.0.0.1:${port}`));
  });
}

/** Responds to a publish with a fixed position: epoch 7, sequence 1. */
export function ackPublish(_: PublishCall, done: sendUnaryData<PublishResponse>): void {
  done(null, create(PublishResponseSchema, { position: { epoch: 7n, sequence: 1n } }));
}
