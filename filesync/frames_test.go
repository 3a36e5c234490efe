package filesync

import (
	"crypto/tls"
	"errors"
	"io"
	"os"
	"testing"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"
)

// Without the check, each of these frames makes the test binary panic.
func TestMalformedFramesEndOnlyTheConnection(t *testing.T) {
	for name, frame := range map[string]string{
		"a device without ID":       "\x00\x00" + "\x00\x00\x00\x05" + "\x0a\x03\x82\x01\x00",
		"in the second folder":      "\x00\x00" + "\x00\x00\x00\x07" + "\x0a\x00\x0a\x03\x82\x01\x00",
		"with the type spelled out": "\x00\x02\x08\x00" + "\x00\x00\x00\x05" + "\x0a\x03\x82\x01\x00",
		"one byte of LZ4":           "\x00\x02\x10\x01" + "\x00\x00\x00\x01" + "\x00",
		"LZ4 with a type":           "\x00\x04\x08\x02\x10\x01" + "\x00\x00\x00\x01" + "\x00",
	} {
		t.Run(name, func(t *testing.T) {
			st, s := newTestNodes(t, "a", "runner")
			a, runner := s[0], s[1]
			st.activate("a", 1)
			a.run()
			var conn *tls.Conn
			eventually(t, "a accepts the runner", func() bool {
				var err error
				if conn, err = tls.Dial("tcp", a.opts.Listen, runner.opts.tlsConfig()); err != nil {
					return false
				}
				if _, err = protocol.ExchangeHello(conn, protocol.Hello{DeviceName: "runner", Timestamp: 1}); err == nil {
					_, err = conn.Read(make([]byte, 1)) // of a's first message
				}
				if err != nil {
					conn.Close()
				}
				return err == nil
			})
			defer conn.Close()
			_, err := io.WriteString(conn, frame)
			must(t, errors.Join(err, conn.SetReadDeadline(time.Now().Add(silenceTimeout-time.Second))))
			if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Error("a keeps the connection")
			}
		})
	}
}
