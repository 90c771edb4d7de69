package main

import (
	"context"
	"log"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
)

// shopSteps are the statements that the simulated shop repeats. They are ordinary SQL and
// do not refer to Fanfare. The OFFSET clauses leave a few orders in each status.
var shopSteps = []string{
	`insert into shop.orders (customer, item, price)
	 select * from unnest('{Amara,Ben,Chen,Dalia,Emil,Farah,Goran,Hana}'::text[]),
	   (values ('Trumpet', 489.00), ('Bugle', 129.00), ('Valve oil', 7.90), ('Music stand', 34.50), ('Mouthpiece', 59.00), ('Snare drum', 215.00)) items
	 order by random() limit 1`,
	`update shop.orders set status = 'paid' where id = (select id from shop.orders where status = 'placed' order by random() offset 4 limit 1)`,
	`update shop.orders set status = 'shipped' where id = (select id from shop.orders where status = 'paid' order by random() offset 3 limit 1)`,
	`delete from shop.orders where id in (select id from shop.orders where status = 'shipped' order by id desc offset 5)`,
}

// initialRounds is how many times shopSteps runs without pauses at startup, to fill the
// dashboard.
const initialRounds = 12

// simulate cycles through shopSteps, one statement per interval, until ctx is canceled.
// If interval is not positive, it returns after the initial rounds.
func simulate(ctx context.Context, pool *pgxpool.Pool, interval time.Duration) {
	for i := 0; ctx.Err() == nil; i++ {
		if _, err := pool.Exec(ctx, shopSteps[i%len(shopSteps)]); err != nil && ctx.Err() == nil {
			log.Printf("change orders: %v", err)
		}
		if i+1 >= initialRounds*len(shopSteps) {
			if interval <= 0 {
				return
			}
			select {
			case <-time.After(interval):
			case <-ctx.Done():
			}
		}
	}
}
