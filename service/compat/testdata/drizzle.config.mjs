/* global settings */
// For schematool_test.go, which inserts the settings of the guide in the last line. The file is
// also the schema. The table lacks the column title.
import {pgTable, serial, text} from 'drizzle-orm/pg-core';

export const tickets = pgTable('tickets', {
  id: serial().primaryKey(),
  tenantId: text('tenant_id').notNull(),
  title: text(),
});

export default {dialect: 'postgresql', schema: './drizzle.config.js', dbCredentials: {url: process.env.DATABASE_URL}, ...settings};
