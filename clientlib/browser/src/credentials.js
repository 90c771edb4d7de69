import { Backoff, sleep, withTimeout } from './async.js';
import { Clock } from './clock.js';
import { FanfareError, readJSON } from './errors.js';
import { presencePrefix } from './options.js';
import { eventsRoute, watchRoute } from './request.js';

/** @import { ClientOptions, Stream } from '../fanfare.js' */
/** @import { Credential, Entry, Env, Route } from './types.js' */

// After a new token was denied a publish, that stream causes no token request for this long.
const denialMs = 5_000;

/**
 * Obtains and caches the credential that all of a client's requests share. With cookies or
 * signed URLs, a credential has no token and serves only to time renewals.
 */
export class Credentials {
  /** The number of credentials requested so far. */
  requests = 0;
  /** True once Fanfare has accepted a request, which shows that its address is right. */
  accepted = false;
  #env;
  #clock;
  #options;
  #signal;
  #stop;
  /** @type {Credential | undefined} */
  #cached;
  /** @type {Promise<Credential> | undefined} */
  #pending;
  #refresh = false;
  /**
   * The latest token whose rejection began a wait for a reissue, and the end of that wait.
   * @type {{ token: string, until: number } | undefined}
   */
  #awaited;
  // The earliest time at which to ask for a new credential.
  #notBefore = 0;
  #backoff;
  // Maps a stream to the time when a new token was denied a publish to it.
  #denials = new Map();

  /**
   * @param {Env} env
   * @param {ClientOptions} options
   * @param {AbortSignal} signal
   * @param {(error: FanfareError) => void} stop
   */
  constructor(env, options, signal, stop) {
    this.#env = env;
    this.#clock = Clock.of(env);
    this.#options = options;
    this.#signal = signal;
    this.#stop = stop;
    this.#backoff = new Backoff(env);
  }

  get hasToken() {
    return Boolean(this.#options.token);
  }

  async get() {
    return this.#cached ?? this.#load();
  }

  /**
   * Replaces a credential, unless that has already happened.
   * @param {Credential | undefined} credential
   */
  async renew(credential) {
    return credential === this.#cached ? this.#load() : this.get();
  }

  /**
   * Discards a credential. A token issued within retryIn milliseconds would be revoked too.
   * @param {Credential | undefined} credential
   */
  reject(credential, retryIn = 0) {
    if (credential === this.#cached) {
      this.#cached = undefined;
      this.#notBefore = this.#clock.now() + retryIn;
    }
  }

  /**
   * Reports whether a token from reissueIn milliseconds later may pass a revocation that this one has
   * not. An issuer that backdates its tokens needs time, but a callback that repeats itself after
   * the wait never gets there. Another connection may ask sooner, and get the same token.
   * @param {Credential | undefined} credential
   * @param {number} reissueIn
   */
  expectReissue(credential, reissueIn) {
    if (!credential?.token) {
      return true;
    }
    if (credential.token === this.#awaited?.token) {
      return credential.requestedAt < this.#awaited.until;
    }
    this.#awaited = { token: credential.token, until: this.#clock.now() + reissueIn };
    return true;
  }

  /**
   * Handles a denied permission, and reports whether to try again. `requests` is the value of
   * that field when the operation began. An older token may lack a permission that the
   * application has granted since, so it is discarded.
   * @param {Credential | undefined} credential
   * @param {number} requests
   */
  discardIfOlder(credential, requests) {
    const older = this.hasToken && credential !== undefined && credential.number <= requests;
    if (older) {
      this.reject(credential);
    }
    return older;
  }

  /**
   * Like discardIfOlder, for a publish. A page may publish to a forbidden stream on every keystroke.
   * @param {Credential | undefined} credential
   * @param {number} requests
   * @param {Stream} stream
   */
  discardForPublish(credential, requests, { channel, scope }) {
    const [key, now] = [JSON.stringify([channel, scope]), this.#clock.now()];
    this.#denials.forEach((time, denied) => now - time >= denialMs && this.#denials.delete(denied));
    if (this.#denials.has(key)) {
      return false;
    }
    const older = this.discardIfOlder(credential, requests);
    if (!older) {
      this.#denials.set(key, now);
    }
    return older;
  }

  /**
   * @param {{ token?: string }} credential
   * @param {Record<string, string>} headers
   */
  requestInit({ token }, headers = {}) {
    return {
      credentials: this.#options.credentials ?? 'same-origin',
      headers: token ? { ...headers, Authorization: `Bearer ${token}` } : headers,
    };
  }

  /**
   * Like requestInit, for events and members. A signed URL needs no token, and may name any host.
   * @param {Credential} credential
   * @param {Record<string, string>} [headers]
   */
  readInit(credential, headers) {
    return this.requestInit(this.#options.signUrl ? {} : credential, headers);
  }

  /**
   * Sends a request and parses the response. A 401 discards the credential.
   * @param {Credential} credential
   * @param {string} url
   * @param {RequestInit} init
   */
  async fetchJSON(credential, url, init) {
    try {
      const body = await readJSON(await this.#env.fetch(url, init));
      this.accepted = true;
      return body;
    } catch (error) {
      if (error.status === 401) {
        this.reject(credential, error.retryIn);
      }
      throw error;
    }
  }

  /**
   * Returns the URL of a path on the server, which may have a path prefix.
   * @param {string} path
   */
  url(path) {
    const { server = this.#env.server ?? '' } = this.#options;
    return new URL(String(server).replace(/\/$/, '') + path, this.#env.base).href;
  }

  /**
   * Returns the URL that names the entries' streams and joins.
   * @param {Route} route
   * @param {Credential} credential
   * @param {Entry[]} entries
   * @param {string} [member]
   */
  async routeURL(route, credential, entries, member) {
    if (this.#options.signUrl) {
      return this.#sign(route, credential, entries);
    }
    const query = [...(member ? [new URLSearchParams({ member })] : []), ...entries.map(route.query)];
    return this.url(`${route.path}?${query.join('&')}`);
  }

  /**
   * Returns the URL of the members whose changes the stream carries.
   * @param {Credential} credential
   * @param {Stream} stream
   */
  async presenceURL(credential, stream) {
    const signed = this.#options.signUrl && (await this.#sign(eventsRoute, credential, [{ stream }]));
    const query = new URLSearchParams({ channel: stream.channel.slice(presencePrefix.length), scope: stream.scope });
    return signed ? signed.replace('/v1/events?', '/v1/presence?') : this.url(`/v1/presence?${query}`);
  }

  /**
   * @param {Route} route
   * @param {Credential} credential
   * @param {{ stream: Stream, join?: string }[]} entries
   */
  async #sign(route, credential, entries) {
    const result = await this.#call('signUrl', {
      ...route.signRequest(entries),
      refresh: credential.refresh.has(route),
    });
    if (result === false) {
      throw new FanfareError('permission denied: the signUrl callback returned false', {
        status: 403,
        code: 'PERMISSION_DENIED',
        reason: 'PERMISSION_DENIED',
      });
    }
    credential.refresh.delete(route);
    const address = String(result);
    if (route === watchRoute && !address.includes(route.path)) {
      throw new FanfareError(
        `the signUrl callback returned no URL for ${route.path}; a live map needs it to sign "watches"`,
      );
    }
    // A server behind a proxy may not know its path prefix, so the prefix is added here.
    return address.startsWith(route.path)
      ? this.url(address)
      : new URL(address, address.startsWith('/') ? this.url('/') : this.#env.base).href;
  }

  #load() {
    return (this.#pending ??= this.#request().finally(() => (this.#pending = undefined)));
  }

  async #request() {
    const [refresh, delay] = [this.#refresh, this.#notBefore - this.#clock.now()];
    if (delay > 0) {
      await sleep(this.#env, delay, this.#signal);
    }
    const [number, requestedAt] = [++this.requests, this.#clock.now()];
    try {
      const token = this.#options.token && (await this.#call('token', { refresh }));
      // fetch would refuse such a token without asking the server, so it would stay cached.
      if (token && !/^[!-~]+\s*$/.test(token)) {
        throw new FanfareError('invalid token: the token callback must return visible ASCII characters, or null');
      }
      this.#backoff.reset();
      this.#refresh = true;
      return (this.#cached = {
        token,
        refresh: new Set(refresh ? [eventsRoute, watchRoute] : []),
        number,
        requestedAt,
        renewAt: Infinity,
      });
    } catch (error) {
      this.#notBefore = this.#clock.now() + this.#backoff.next();
      throw error;
    }
  }

  /**
   * @param {'token' | 'signUrl'} name
   * @param {any} request
   * @returns {Promise<any>}
   */
  async #call(name, request) {
    const result = await withTimeout(this.#env, `${name} callback`, this.#signal, () =>
      this.#options[name]?.(request),
    ).catch((cause) => {
      throw new FanfareError(cause?.message ?? String(cause), { cause }); // never final
    });
    if (result === null) {
      this.#stop(
        new FanfareError(`not authenticated: the ${name} callback returned null`, {
          status: 401,
          code: 'UNAUTHENTICATED',
          reason: 'UNAUTHENTICATED',
        }),
      );
    }
    this.#signal.throwIfAborted();
    return result;
  }
}
