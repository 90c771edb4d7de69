package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"
)

var errDeclined = errors.New("payment declined")

// cashier simulates one of the shop's concurrent writers.
type cashier struct {
	pool *pgxpool.Pool
	receipts
}

// receipts records which receipts were committed and which were rolled back. A receipt
// is the unique ID of a transaction or savepoint.
type receipts struct {
	committed, rolledBack []string
}

// sell runs cashiers concurrently, each for the given number of transactions.
func sell(ctx context.Context, pool *pgxpool.Pool, cashiers, transactions int) (receipts, error) {
	runID := rand.Text()[:6] // keeps receipts unique across runs
	workers := make([]cashier, cashiers)
	group, ctx := errgroup.WithContext(ctx)
	for i := range workers {
		workers[i].pool = pool
		group.Go(func() error { return workers[i].run(ctx, fmt.Sprintf("%s-%d", runID, i+1), transactions) })
	}
	err := group.Wait()
	var all receipts
	for _, c := range workers {
		all.committed = append(all.committed, c.committed...)
		all.rolledBack = append(all.rolledBack, c.rolledBack...)
	}
	return all, err
}

// run cycles through the kinds of transaction and records their outcomes.
func (c *cashier) run(ctx context.Context, name string, transactions int) error {
	kinds := []func(context.Context, string) error{c.placeOrder, c.placeOrder, c.checkOut, c.payTwoOrders, c.declinePayment, c.placeOrder, c.cancelOrder}
	for i := range transactions {
		receipt := fmt.Sprintf("%s/%d", name, i+1)
		switch err := kinds[i%len(kinds)](ctx, receipt); {
		case err == nil:
			c.committed = append(c.committed, receipt)
		case errors.Is(err, errDeclined), errors.Is(err, errNotOpen):
			c.rolledBack = append(c.rolledBack, receipt)
		default:
			return fmt.Errorf("receipt %s: %w", receipt, err)
		}
	}
	return nil
}

func (c *cashier) placeOrder(ctx context.Context, receipt string) error {
	return transact(ctx, c.pool, func(tx pgx.Tx) error {
		opened, err := openOrder(ctx, tx, 1990, receipt)
		if err != nil {
			return err
		}
		return publish(ctx, tx, opened)
	})
}

// cancelOrder cancels a random open order, unless another cashier pays or cancels it first.
func (c *cashier) cancelOrder(ctx context.Context, receipt string) error {
	return c.settleRandomOrders(ctx, 1, canceled, receipt)
}

// payTwoOrders pays two orders in one transaction. If two cashiers lock the same rows in
// opposite order, they deadlock, and transact retries the aborted transaction.
func (c *cashier) payTwoOrders(ctx context.Context, receipt string) error {
	return c.settleRandomOrders(ctx, 2, paid, receipt)
}

func (c *cashier) settleRandomOrders(ctx context.Context, n int, status, receipt string) error {
	orders, err := c.randomOpenOrders(ctx, n)
	if err != nil {
		return err
	}
	return transact(ctx, c.pool, func(tx pgx.Tx) error {
		var settled []change
		for _, id := range orders {
			updated, err := settleOrder(ctx, tx, id, status, receipt)
			if err != nil {
				return err
			}
			settled = append(settled, updated)
		}
		return publish(ctx, tx, settled...)
	})
}

// declinePayment publishes a payment and then rolls back the transaction.
func (c *cashier) declinePayment(ctx context.Context, receipt string) error {
	orders, err := c.randomOpenOrders(ctx, 1)
	if err != nil {
		return err
	}
	return transact(ctx, c.pool, func(tx pgx.Tx) error { return payAndDecline(ctx, tx, orders[0], receipt) })
}

// checkOut opens an order, publishes a payment inside a savepoint, and rolls back to the
// savepoint. Only the open order is committed.
func (c *cashier) checkOut(ctx context.Context, receipt string) error {
	payment := receipt + "/payment"
	err := transact(ctx, c.pool, func(tx pgx.Tx) error {
		opened, err := openOrder(ctx, tx, 4990, receipt)
		if err != nil {
			return err
		}
		err = pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error {
			return payAndDecline(ctx, savepoint, opened.OrderID, payment)
		})
		if !errors.Is(err, errDeclined) {
			return err
		}
		return publish(ctx, tx, opened)
	})
	if err == nil {
		c.rolledBack = append(c.rolledBack, payment)
	}
	return err
}

// payAndDecline pays an order, publishes the change and returns errDeclined.
func payAndDecline(ctx context.Context, tx pgx.Tx, orderID int64, receipt string) error {
	updated, err := settleOrder(ctx, tx, orderID, paid, receipt)
	if err != nil {
		return err
	}
	if err := publish(ctx, tx, updated); err != nil {
		return err
	}
	return errDeclined
}

// randomOpenOrders returns the IDs of n open orders, or errNotOpen if there are fewer.
func (c *cashier) randomOpenOrders(ctx context.Context, n int) ([]int64, error) {
	rows, err := c.pool.Query(ctx, `select order_id from shop.orders where status = 'open' order by random() limit $1`, n)
	if err != nil {
		return nil, err
	}
	ids, err := pgx.CollectRows(rows, pgx.RowTo[int64])
	if err == nil && len(ids) < n {
		err = errNotOpen
	}
	return ids, err
}
