package membership

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// Renewal replaces a node's certificate without downtime. The node keeps its key. The API, the
// daemons' connections and file-sync reload the certificate file by themselves.
type Renewal struct {
	Host *node.Host
	// Sign asks another node to sign a certificate. It is nil on a manager, which holds the CA's
	// key.
	Sign func(ctx context.Context, csr []byte) ([]byte, error)
	// Uses pass the new certificate to the programs that do not reload it by themselves. They must
	// be idempotent.
	Uses []func(context.Context) error
}

// Renew gets a new certificate and puts it to use. It is safe to repeat.
func (r Renewal) Renew(ctx context.Context) (certs.Info, error) {
	if err := r.install(ctx); err != nil {
		return certs.Info{}, fmt.Errorf("renew the certificate of %s: %w", r.Host.Record.Node.Name, err)
	}
	has, err := r.Host.Certs.Info()
	if err == nil {
		err = r.Use(ctx)
	}
	return has.Own, err
}

func (r Renewal) install(ctx context.Context) error {
	if err := r.Host.CheckOwnCertificate(); err != nil {
		return err
	}
	n, d := r.Host.Record.Node, r.Host.Certs
	csr, err := d.Request(n.Name, n.Address)
	if err != nil {
		return err
	}
	var cert []byte
	if r.Sign != nil {
		cert, err = r.Sign(ctx, csr)
	} else {
		cert, err = d.Sign(csr, n.Name, n.Address, n.Kind)
	}
	if err != nil {
		return err
	}
	ca, err := d.CA()
	if err != nil {
		return err
	}
	if err := statefile.WriteText(r.Host.Certs.RenewingFile(), nil, 0o644); err != nil {
		return err
	}
	return d.Install(ca, cert)
}

// IsUnfinished reports whether a program may have missed the last renewal. Call Use then.
func (r Renewal) IsUnfinished() bool {
	_, err := os.Stat(r.Host.Certs.RenewingFile())
	return err == nil
}

// Use passes the installed certificate to all of r.Uses.
func (r Renewal) Use(ctx context.Context) error {
	var failed []error
	for _, use := range r.Uses {
		failed = append(failed, use(ctx))
	}
	if err := errors.Join(failed...); err != nil {
		return fmt.Errorf("the new certificates of %s are installed but not in use everywhere: %w; repeat the command", r.Host.Record.Node.Name, err)
	}
	return remove(r.Host.Certs.RenewingFile())
}

// SignedByManagers returns a Renewal.Sign that asks the managers in turn until one signs.
func SignedByManagers(peers *api.Client, view func() cluster.View) func(context.Context, []byte) ([]byte, error) {
	return func(ctx context.Context, csr []byte) ([]byte, error) {
		v, failed := view(), []error{errors.New("no manager has signed it")}
		for _, name := range v.Managers() {
			cert, err := peers.Sign(ctx, v.Nodes[name], csr)
			if err == nil {
				return cert, nil
			}
			failed = append(failed, err)
		}
		return nil, errors.Join(failed...)
	}
}

// SignRenewal signs the request of another member, on a manager.
func SignRenewal(h *node.Host, n cluster.Node, csr []byte) ([]byte, error) {
	if err := checkNotStable(n, h.Config.Address.Addr()); err != nil {
		return nil, err
	}
	return h.Certs.Sign(csr, n.Name, n.Address, n.Kind)
}

// ReloadConsul makes the agent reload its certificate. An agent with an expired certificate cannot
// be reached, so it is restarted instead.
func ReloadConsul(h *node.Host, reg *registry.Client) func(context.Context) error {
	return func(ctx context.Context) error {
		err := reg.Agent.Reload(ctx)
		var refused *tls.CertificateVerificationError
		if errors.As(err, &refused) {
			return RestartConsul(h)(ctx)
		}
		return err
	}
}

// RestartConsul stops the agent and starts it.
func RestartConsul(h *node.Host) func(context.Context) error {
	return func(ctx context.Context) error {
		units := h.Units()
		return errors.Join(units.Stop(ctx, consulUnit), units.Start(ctx, consulUnit))
	}
}

// CertificateInstaller is PostgreSQL, directly or through postgres-helper.
type CertificateInstaller interface {
	InstallCertificates(ctx context.Context, cas, pair []byte) error
}

// CertifyPostgres gives a manager's PostgreSQL the CAs of the node, and a new key and certificate
// of its own.
func CertifyPostgres(h *node.Host, pg CertificateInstaller) func(context.Context) error {
	return func(ctx context.Context) error {
		pair, err := h.Certs.IssuePostgres(h.Record.Node.Name, h.Record.Node.Address, h.Config.Address.Addr())
		if err != nil {
			return err
		}
		cas, err := h.Certs.CA()
		if err != nil {
			return err
		}
		return pg.InstallCertificates(ctx, cas, pair)
	}
}

// RegisterKey makes the other members accept a manager's new key after the old one was lost. It
// needs the operator's token. If the key is unchanged, it does nothing and needs no Consul.
func RegisterKey(h *node.Host) func(context.Context) error {
	return func(ctx context.Context) error {
		key, err := h.Certs.KeyID()
		if err != nil || key == h.Record.Node.Key {
			return err
		}
		reg, err := h.Registry()
		if err != nil {
			return err
		}
		defer reg.Close()
		// The agent has just restarted, so any error may be temporary.
		err = wait.RetryIf(ctx, retryEvery, consulTimeout, anyError, func() error {
			return reg.Store.UpdateNode(ctx, h.Record.Node.Name, func(n *cluster.Node) error {
				n.Key = key
				return nil
			})
		})
		if err != nil {
			return fmt.Errorf("register the new key: %w", err)
		}
		return node.UpdateRecord(h.Layout.Membership(), func(r *node.Record) error {
			r.Node.Key = key
			return nil
		})
	}
}
