package queue

import (
	"context"

	"github.com/riverqueue/river/riverdriver"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
)

// driver hides River's control messages. Every database role may send notifications, and could
// otherwise cancel any job or pause the queues. Queue.Cancel needs none.
type driver struct{ *riverpgxv5.Driver }

func (d driver) GetListener(p *riverdriver.GetListenenerParams) riverdriver.Listener {
	return listener{d.Driver.GetListener(p)}
}

type listener struct{ riverdriver.Listener }

func (l listener) WaitForNotification(ctx context.Context) (*riverdriver.Notification, error) {
	for {
		if n, err := l.Listener.WaitForNotification(ctx); err != nil || n.Topic == "river_insert" {
			return n, err
		}
	}
}
