package channel

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// startImpostor calls answer for one connection, and returns its address.
func startImpostor(t *testing.T, answer func(net.Conn)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		if c, err := l.Accept(); err == nil {
			defer c.Close()
			answer(c)
		}
	}()
	return l.Addr().String()
}

func mailTo(server string) *config.Mail {
	return &config.Mail{Server: server, TLS: config.MailStartTLS, From: "ha@example.org", To: []string{"ops@example.org"}}
}

// The error becomes part of the node's report, which other nodes read only up to 1 MiB.
func TestImpostorCannotMakeErrorsLong(t *testing.T) {
	text := "\x1b[2Jforged" + strings.Repeat("<", 200_000) // JSON needs six bytes for each
	mail := startImpostor(t, func(c net.Conn) { fmt.Fprintf(c, "554 %s\r\n", text) })
	web := startImpostor(t, func(c net.Conn) {
		_, _ = c.Read(make([]byte, 1))
		fmt.Fprintf(c, "HTTP/1.1 500 %s\r\nConnection: close\r\n\r\n", text)
		_, _ = io.Copy(io.Discard, c)
	})
	for _, c := range All(config.Alerts{Mail: mailTo(mail), Webhooks: []config.Webhook{{URL: "http://" + web}}}, nil) {
		got := fmt.Sprint(c.Send(t.Context(), alert.Message{ID: "1", Cluster: "c1"}))
		if len(got) > 2<<10 || strings.Contains(got, "\x1b") || !strings.Contains(got, "forged") {
			t.Errorf("%s: the error has %d bytes: %.100q", c.Name, len(got), got)
		}
	}
}

// The greeting comes before STARTTLS, and package textproto keeps a line of any length in memory.
func TestImpostorCannotSendAnEndlessGreeting(t *testing.T) {
	const endless = 128 << 20
	sent := make(chan int, 1)
	server := startImpostor(t, func(c net.Conn) {
		total, part := 0, []byte(strings.Repeat("2", 64<<10))
		for n, err := 0, error(nil); err == nil && total < endless; total += n {
			n, err = c.Write(part)
		}
		sent <- total
	})
	err := mailer(*mailTo(server)).send(t.Context(), alert.Message{ID: "1", Cluster: "c1"})
	if total := <-sent; err == nil || total >= endless {
		t.Errorf("the client has read %d MiB, and returns %.100v", total>>20, err)
	}
}
