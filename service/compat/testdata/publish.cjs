// Publishes through node-postgres. The argument is the database URL. Each input line has
// the form FUNCTION,PAYLOAD_KIND,HEX_PAYLOAD and produces one output line: "ok" or the
// error message. externalDriver in drivers_test.go runs this script.
const {readFileSync} = require('node:fs');
const {Client} = require('pg');

const channel = 'c';
const scope = 's';

async function main() {
  const client = new Client(process.argv[2]);
  await client.connect();
  for (const line of readFileSync(0, 'utf8').trim().split('\n')) {
    const [sqlFunction, payloadKind, hex] = line.split(',');
    const bytes = Buffer.from(hex, 'hex');
    const values = [channel, scope, payloadKind === 'bytes' ? bytes : bytes.toString()];
    try {
      await client.query(`select fanfare.${sqlFunction}($1, $2, $3)`, sqlFunction.includes('batch') ? values.map((v) => [v]) : values);
      console.log('ok');
    } catch (error) {
      console.log(JSON.stringify(error.message));
    }
  }
  await client.end();
}

main();
