package main

import (
	"context"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	fleetSize = 200
	// A map needs only each stream's newest frame. A courier who is silent for 12 hours leaves it.
	policySQL = `select fanfare.set_policy('couriers', backlog => 1, retention_age => '12 hours')`
	reportSQL = `select fanfare.send_json('couriers', $1, $2)`
)

// courier is the payload of a frame. Both coordinates range from 0 to 100.
type courier struct {
	X      float64 `json:"x"`
	Y      float64 `json:"y"`
	Parked bool    `json:"parked"`
}

// simulate reports every courier once, and then moves those that are not parked until ctx is canceled.
func simulate(ctx context.Context, pool *pgxpool.Pool) {
	fleet := make([]courier, fleetSize)
	report := func(i int) {
		if _, err := pool.Exec(ctx, reportSQL, fmt.Sprint("acme/", i), fleet[i]); err != nil && ctx.Err() == nil {
			log.Printf("report courier %d: %v", i, err)
		}
	}
	for i := range fleet {
		fleet[i] = courier{X: 100 * rand.Float64(), Y: 100 * rand.Float64(), Parked: i%10 == 0}
		report(i)
	}
	for tick := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-tick {
		if i := rand.IntN(fleetSize); !fleet[i].Parked {
			fleet[i].X, fleet[i].Y = step(fleet[i].X), step(fleet[i].Y)
			report(i)
		}
	}
}

func step(coordinate float64) float64 {
	return math.Max(0, math.Min(100, coordinate+8*rand.Float64()-4))
}
