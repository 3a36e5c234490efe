package chaos

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/drill/probe"
)

// contents reads every node's rows for the windows below upTo, the active node first. It waits for
// each standby to replay the active node's current WAL.
//
// It also returns the reads of the registers in keys as operations. No client writes those
// registers any more, so every node must show the last value.
func contents(ctx context.Context, h *history, upTo int64, keys []string, active probe.Target, others []probe.Target) (all []Contents, reads []Op, err error) {
	conn, err := pgx.Connect(ctx, active.DSN)
	if err != nil {
		return nil, nil, fmt.Errorf("read the rows of %s: %w", active.Node, err)
	}
	defer conn.Close(context.WithoutCancel(ctx))
	began := h.now()
	var end string
	if err := conn.QueryRow(ctx, `select pg_current_wal_insert_lsn()::text`).Scan(&end); err != nil {
		return nil, nil, fmt.Errorf("read the rows of %s: %w", active.Node, err)
	}
	read := func(node string, conn *pgx.Conn) error {
		c, err := readContents(ctx, node, upTo, conn)
		for _, key := range keys {
			reads = append(reads, Op{Client: "final read on " + node, Node: node, Key: key,
				Action: Read, Value: c.Registers[key], Outcome: OK, Call: began, Return: h.now()})
		}
		all = append(all, c)
		return err
	}
	if err := read(active.Node, conn); err != nil {
		return nil, nil, fmt.Errorf("read the rows of %s: %w", active.Node, err)
	}
	for _, t := range others {
		standby, err := pgx.Connect(ctx, t.DSN)
		if err != nil {
			return nil, nil, fmt.Errorf("read the rows of %s: %w", t.Node, err)
		}
		if err = probe.WaitForReplay(ctx, standby, end); err == nil {
			err = read(t.Node, standby)
		}
		_ = standby.Close(context.WithoutCancel(ctx))
		if err != nil {
			return nil, nil, fmt.Errorf("read the rows of %s: %w", t.Node, err)
		}
	}
	return all, reads, nil
}

// readContents reads the rows of a node.
func readContents(ctx context.Context, node string, upTo int64, conn *pgx.Conn) (Contents, error) {
	c := Contents{Node: node, Registers: make(map[string]int64)}
	rows, err := conn.Query(ctx, `select item from chaos_item where time_window < $1`, upTo)
	if err != nil {
		return c, err
	}
	if c.Items, err = pgx.CollectRows(rows, pgx.RowTo[int64]); err != nil {
		return c, err
	}
	if rows, err = conn.Query(ctx, `select key, value from chaos_register`); err != nil {
		return c, err
	}
	var key string
	var value int64
	_, err = pgx.ForEachRow(rows, []any{&key, &value}, func() error {
		c.Registers[key] = value
		return nil
	})
	return c, err
}
