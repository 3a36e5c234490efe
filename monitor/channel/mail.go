package channel

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/wneessen/go-mail"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// mailer sends one mail for each incident.
type mailer config.Mail

// send sends a mail to each recipient. One that the server refuses must not hold up the others, so
// only a test reports that. This includes a temporary refusal: a full mailbox can last for days.
func (m mailer) send(ctx context.Context, message alert.Message) error {
	var refused []error
	for _, to := range m.To {
		send := orBrief(func(ctx context.Context, form alert.Message) error { return m.sendTo(ctx, to, form) })
		err := send(ctx, message)
		if isRefusal(err) {
			refused = append(refused, err)
		} else if err != nil {
			return err
		}
	}
	if len(refused) == len(m.To) || message.IsTest() {
		return errors.Join(refused...)
	}
	return nil
}

// isRefusal reports whether the server has refused a recipient. A server can also do that after the
// text, as for a recipient's filter. Only a permanent error or a full mailbox counts there.
func isRefusal(err error) bool {
	const noStorage = 452
	e, ok := errors.AsType[*mail.SendError](err)
	isFull := ok && e.Reason == mail.ErrSMTPDataClose && e.ErrorCode() == noStorage
	return ok && e.Reason == mail.ErrSMTPRcptTo || isFull || errors.Is(err, errRefused)
}

func (m mailer) sendTo(ctx context.Context, to string, message alert.Message) error {
	letter := mail.NewMsg(mail.WithNoDefaultUserAgent())
	if err := errors.Join(letter.From(m.From), letter.To(to)); err != nil {
		return err
	}
	letter.Subject(message.Subject())
	letter.SetMessageIDWithValue(message.ID + "@" + message.Cluster + ".understudy") // mail programs hide a duplicate
	letter.SetGenHeader("Auto-Submitted", "auto-generated")
	client, err := m.client()
	if err != nil {
		return err
	}
	// The library ignores ctx once it is connected, and the monitor's end must not wait.
	done := make(chan error, 1)
	go func() { done <- transfer(ctx, client, letter, message) }()
	select {
	case err = <-done:
	case <-ctx.Done():
		return ctx.Err()
	}
	if letter.IsDelivered() { // the server has accepted it, however the session has ended
		return nil
	}
	if e, ok := errors.AsType[*mail.SendError](err); ok && e.Reason == mail.ErrSMTPDataClose && e.ErrorCode()/100 == 5 {
		return fmt.Errorf("%w: %w", errRefused, err)
	}
	return err
}

// transfer runs one SMTP session, with the text of message as the body of letter.
func transfer(ctx context.Context, client *mail.Client, letter *mail.Msg, message alert.Message) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	session, err := client.DialToSMTPClientWithContext(ctx)
	if err != nil {
		return fmt.Errorf("dial failed: %w", err)
	}
	defer session.Close()
	timeout := acceptTimeout
	if message.IsTest() { // somebody waits for the result, and nothing is retried
		timeout = answerTimeout
	}
	// The library has one timeout for all steps. It calls this function after the command DATA.
	letter.SetBodyWriter(mail.TypeTextPlain, func(w io.Writer) (int64, error) {
		n, err := io.WriteString(w, message.Text(time.Local))
		return int64(n), errors.Join(err, session.UpdateDeadline(timeout))
	})
	err = client.SendWithSMTPClient(session, letter)
	if session.UpdateDeadline(connectTimeout) == nil {
		_ = session.Quit() // it does not change the result
	}
	return err
}

func (m mailer) client() (*mail.Client, error) {
	_, port, _ := net.SplitHostPort(m.Server)      // config has checked it
	host := strings.TrimSuffix(m.Server, ":"+port) // the library adds no brackets to an IPv6 address
	number, _ := strconv.Atoi(port)
	options := []mail.Option{mail.WithPort(number), mail.WithTimeout(answerTimeout), mail.WithoutRset()}
	switch m.TLS {
	case config.MailImplicit:
		options = append(options, mail.WithSSL())
	case config.MailPlain:
		options = append(options, mail.WithTLSPolicy(mail.NoTLS), mail.WithDialContextFunc(dialLimited))
	default:
		options = append(options, mail.WithTLSPolicy(mail.TLSMandatory), mail.WithDialContextFunc(dialLimited))
	}
	if m.User != "" {
		password, err := readSecret(m.PasswordFile)
		if err != nil {
			return nil, err
		}
		// The library tries only one mechanism. A server may offer others for which it lacks the
		// password, so prefer these two. A password always travels over TLS.
		auth := mail.WithOpportunisticSMTPAuth(mail.SMTPAuthPlain, mail.SMTPAuthLogin)
		options = append(options, auth, mail.WithUsername(m.User), mail.WithPassword(password))
	}
	return mail.NewClient(host, options...)
}

// maxAnswers is how much a server may send for one mail, with its certificates.
const maxAnswers = 1 << 20

// dialLimited opens a connection that ends after maxAnswers. The server's greeting comes before
// TLS, and the library would keep an endless one in memory.
func dialLimited(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return limitedConn{c, io.LimitReader(c, maxAnswers)}, nil
}

type limitedConn struct {
	net.Conn
	answers io.Reader
}

func (c limitedConn) Read(p []byte) (int, error) { return c.answers.Read(p) }
