// For schematool_test.go, which inserts the settings of the guide in the last line. The table lacks the column title.
import {defineConfig, EntitySchema} from '@mikro-orm/postgresql';

const Ticket = new EntitySchema({
  name: 'Ticket',
  tableName: 'tickets',
  properties: {
    id: {type: 'integer', primary: true},
    tenantId: {type: 'text'},
    title: {type: 'text', nullable: true},
  },
});

export default defineConfig({clientUrl: process.env.DATABASE_URL, entities: [Ticket], ...settings});
