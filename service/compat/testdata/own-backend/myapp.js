// The application that docs/guides/own-backend.md assumes. The query names the user.
import { readFileSync } from 'node:fs';
import { Client } from '@fanfare/client';
import { SignJWT } from 'jose';

export const client = new Client({ targets: process.env.FANFARE_GRPC, token: () => readFileSync('relay-token', 'utf8') });

export async function authorize(request) {
  const url = new URL(request.url);
  return { user: url.searchParams.get('user'), order: url.pathname.split('/')[2] };
}

export function signToken(user, stream) {
  return new SignJWT({ fanfare: { subscribe: [stream] } })
    .setProtectedHeader({ alg: 'HS256' })
    .setSubject(user)
    .setIssuedAt()
    .setExpirationTime('15m')
    .sign(readFileSync('secret'));
}
