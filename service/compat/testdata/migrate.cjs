// Runs one line of JavaScript as a migration, for migrate_test.go. The arguments are the tool,
// the database URL and the line. Standard input becomes the variable sql.
const {readFileSync, writeFileSync} = require('node:fs');

const [tool, url, line] = process.argv.slice(2);
const sql = readFileSync(0, 'utf8');
const migration = (parameter) => eval(`async (${parameter}) => { ${line} }`);

const tools = {
  async Knex() {
    const knex = require('knex')({client: 'pg', connection: url});
    await knex.transaction(migration('knex'));
    await knex.destroy();
  },
  async Sequelize() {
    const sequelize = new (require('sequelize'))(url, {logging: false});
    await migration('queryInterface')(sequelize.getQueryInterface());
    await sequelize.close();
  },
  async 'node-pg-migrate'() {
    writeFileSync('1_fanfare.cjs', `const sql = ${JSON.stringify(sql)}; exports.up = ${migration('pgm')};`);
    await require('node-pg-migrate').runner({databaseUrl: url, dir: '.', direction: 'up', migrationsTable: 'migrations', log() {}});
  },
  async TypeORM() {
    class Fanfare1700000000000 {
      up = migration('queryRunner');
    }
    const source = await new (require('typeorm').DataSource)({type: 'postgres', url, migrations: [Fanfare1700000000000]}).initialize();
    await source.runMigrations();
    await source.destroy();
  },
};

tools[tool]();
