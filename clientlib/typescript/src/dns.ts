import * as dns from 'node:dns';

import type { ChannelOptions } from '@grpc/grpc-js';

/** A host name and port that may stand for several replicas. */
export interface Name {
  readonly host: string;
  readonly port: string;
  /** Channel options that make a connection to one of the addresses verify and send the name. */
  readonly options: ChannelOptions;
}

/** Rejects common mistakes that gRPC would take for a host name, and look up forever. */
export function checkTarget(target: string): void {
  if (/^(https?|grpcs?|tcp):\/\//i.test(target)) {
    throw new TypeError(`invalid target '${target}': want HOST:PORT without a scheme, such as '127.0.0.1:7420'; for TLS, pass credentials`);
  }
  if (/^(?!unix(-abstract)?:)(dns:\/\/\/)?[^/,]+:\d+[/\s]/.test(target)) {
    throw new TypeError(`invalid target '${target}': want HOST:PORT with nothing after the port`);
  }
  // Socket paths and the targets of other resolvers may contain commas.
  if (target.includes(',') && !/^((ipv[46]|unix):|(?!dns:)[\w+.-]+:\/)/.test(target)) {
    throw new TypeError(`invalid target '${target}': pass several addresses as an array of HOST:PORT, such as ['a.example:7420', 'b.example:7420']`);
  }
}

/** Returns undefined unless the target is `host:port` or `dns:///host:port`, and no HTTP proxy resolves it. */
export function parseName(target: string, options: ChannelOptions): Name | undefined {
  const [, host, port] = /^(?:dns:(?:\/\/\/)?)?(?!unix:)([\w.-]*[a-z][\w.-]*):(\d+)$/i.exec(target) ?? [];
  if (host === undefined || port === undefined || usesProxy(host, options)) {
    return undefined;
  }
  const nameOptions = { 'grpc.default_authority': `${host}:${port}`, 'grpc.ssl_target_name_override': host };
  return { host, port, options: { ...nameOptions, ...options, 'grpc.enable_http_proxy': 0 } };
}

/** Reads the same settings as grpc-js. */
function usesProxy(host: string, options: ChannelOptions): boolean {
  const { grpc_proxy, https_proxy, http_proxy, no_grpc_proxy, no_proxy } = process.env;
  const exempt = (no_grpc_proxy || no_proxy || '').split(',').some((suffix) => suffix !== '' && host.endsWith(suffix));
  return options['grpc.enable_http_proxy'] !== 0 && Boolean(grpc_proxy || https_proxy || http_proxy) && !exempt;
}

/**
 * Returns the replicas, spelled as in the Go client, or undefined if the lookup fails. The list
 * is empty if the name has at most one address per IP version. That is one server.
 */
export async function lookUp({ host, port }: Name): Promise<string[] | undefined> {
  const found = await dns.promises.lookup(host, { all: true }).catch(() => undefined);
  if (found === undefined) {
    return undefined;
  }
  const addresses = new Set(found.map(({ address, family }) => (family === 6 ? `[${address}]:${port}` : `${address}:${port}`)));
  return addresses.size > new Set(found.map(({ family }) => family)).size ? [...addresses] : [];
}
