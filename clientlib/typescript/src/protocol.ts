/**
 * The generated messages and service definitions, for RPCs that {@link Client} does not wrap.
 *
 * ```ts
 * const Stub = makeGenericClientConstructor(fanfareServiceDefinition, 'FanfareService');
 * ```
 *
 * @packageDocumentation
 */
import { fromBinary, toBinary, type DescMessage, type DescService } from '@bufbuild/protobuf';
import type { MethodDefinition, ServiceDefinition } from '@grpc/grpc-js';

import { FanfareService } from './gen/fanfare/v1/fanfare_pb.js';
import { TaskService } from './gen/fanfare/v1/task_pb.js';

export * from './gen/fanfare/v1/fanfare_pb.js';
export * from './gen/fanfare/v1/task_pb.js';

/** The `@grpc/grpc-js` definition of FanfareService. */
export const fanfareServiceDefinition: ServiceDefinition = toGrpcDefinition(FanfareService);

/** The `@grpc/grpc-js` definition of TaskService. */
export const taskServiceDefinition: ServiceDefinition = toGrpcDefinition(TaskService);

function toGrpcDefinition(service: DescService): ServiceDefinition {
  return Object.fromEntries(service.methods.map((method): [string, MethodDefinition<any, any>] => [
    method.localName,
    {
      path: `/${service.typeName}/${method.name}`,
      requestStream: method.methodKind === 'client_streaming' || method.methodKind === 'bidi_streaming',
      responseStream: method.methodKind === 'server_streaming' || method.methodKind === 'bidi_streaming',
      requestSerialize: serializer(method.input),
      requestDeserialize: deserializer(method.input),
      responseSerialize: serializer(method.output),
      responseDeserialize: deserializer(method.output),
    },
  ]));
}

function serializer(schema: DescMessage) {
  return (message: any): Buffer => Buffer.from(toBinary(schema, message));
}

function deserializer(schema: DescMessage) {
  return (bytes: Buffer) => fromBinary(schema, new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.byteLength));
}
