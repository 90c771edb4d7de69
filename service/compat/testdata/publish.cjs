// Publishes through node-postgres. See externalDriver in drivers_test.go.
const {readFileSync} = require('node:fs');
const {Client} = require('pg');

async function main() {
  const client = new Client(process.argv[2]);
  await client.connect();
  for (const line of readFileSync(0, 'utf8').trim().split('\n')) {
    const [name, kind, hex] = line.split(',');
    const bytes = Buffer.from(hex, 'hex');
    const values = ['c', 's', kind === 'bytes' ? bytes : bytes.toString()];
    try {
      await client.query(`select fanfare.${name}($1, $2, $3)`, name.includes('batch') ? values.map((v) => [v]) : values);
      console.log('ok');
    } catch (error) {
      console.log(JSON.stringify(error.message));
    }
  }
  await client.end();
}

main();
