package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/membership"
)

// certificates manages this host's certificates.
type certificates struct {
	*adapters
	handler *handlerrunner.Handler
}

func (c certificates) Describe() (any, error) { return c.host.Certs.Info() }

// Trust switches to other CAs. file-sync notices the change by itself.
func (c certificates) Trust(ctx context.Context, cas, key []byte) error {
	c.changingCerts.Lock()
	defer c.changingCerts.Unlock()
	if c.pg == nil && len(key) > 0 {
		return fmt.Errorf("%s is a %s and must not hold a CA key", c.self.Name, c.self.Kind)
	}
	if err := c.host.Certs.Trust(cas, key); err != nil {
		return err
	}
	if err := c.renewal().Use(ctx); err != nil {
		return err
	}
	has, err := c.host.Certs.Info()
	if err != nil || len(has.CAs) > 1 || c.pg == nil {
		return err
	}
	return c.pg.Reauthenticate(ctx) // this was the last round of a rotation
}

func (c certificates) Sign(n cluster.Node, csr []byte) ([]byte, error) {
	return membership.SignRenewal(c.host, n, csr)
}

func (c certificates) KeepGossipKey(key string) error {
	c.consulConfig.Lock()
	defer c.consulConfig.Unlock()
	return membership.KeepGossipKey(c.current.Load(), key)
}

func (c certificates) Renew(ctx context.Context) (any, error) { return c.renew(ctx) }

func (c certificates) renew(ctx context.Context) (certs.Info, error) {
	c.changingCerts.Lock()
	defer c.changingCerts.Unlock()
	// A renewal would make a new key, which the other members refuse until root registers it.
	if _, err := os.Stat(c.host.Certs.KeyFile()); err != nil {
		return certs.Info{}, fmt.Errorf("renew the certificate: %w; %s", err, certs.RenewRemedy)
	}
	info, err := c.renewal().Renew(ctx)
	if err == nil {
		c.journal.Write(cluster.EventCertificate, c.handler.View().Elected.Epoch,
			fmt.Sprintf("%s has a new certificate, valid until %s", c.host.Record.Node.Name, info.NotAfter.Format(time.DateOnly)), info)
	}
	return info, err
}

func (c certificates) renewal() membership.Renewal {
	reloadConsul := func(ctx context.Context) error {
		return c.handler.IgnoreChecks(ctx, membership.ReloadConsul(c.host, c.reg))
	}
	r := membership.Renewal{Host: c.host, Uses: []func(context.Context) error{reloadConsul}}
	if c.pg == nil { // not a manager
		r.Sign = membership.SignedByManagers(c.peers, c.handler.View)
	} else {
		r.Uses = append(r.Uses, membership.CertifyPostgres(c.host, c.pg))
	}
	return r
}

const (
	// certCheckEvery is how often the certificate's age is checked. It bounds how long a node keeps
	// an invalid certificate that it signed while its clock was wrong.
	certCheckEvery = time.Minute
	// renewAgain is the pause after a failed renewal.
	renewAgain = 10 * time.Second
)

// renewWhenDue renews the node's certificate when it is due, even if it has expired while the host
// was off. It also finishes a renewal that PostgreSQL or Consul has missed.
func (c certificates) renewWhenDue(ctx context.Context) error {
	// Adopt the lease first. Until then, a reload of Consul would end its session.
	if c.renewal().IsUnfinished() && wait.Sleep(ctx, renewAgain) != nil {
		return nil
	}
	for {
		if _, removed := c.handler.View().Removed[c.self.Name]; removed {
			return nil // it deletes its keys
		}
		pause := certCheckEvery
		d, err := c.host.Certs.Info()
		switch {
		case err == nil && d.NeedsRenewal(time.Now()):
			_, err = c.renew(ctx)
		case err == nil && c.renewal().IsUnfinished():
			c.changingCerts.Lock()
			err = c.renewal().Use(ctx)
			c.changingCerts.Unlock()
		}
		if err != nil && ctx.Err() == nil {
			c.host.Log.Error("certificate not renewed; retrying", "valid_until", d.Own.NotAfter, "error", err)
			pause = renewAgain
		}
		if wait.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}
