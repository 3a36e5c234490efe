package api

import (
	"context"
	"net/http"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// ChannelTest is the result of a test message through one channel of alerts.
type ChannelTest struct {
	Channel string `json:"channel"`
	Error   string `json:"error,omitempty"`
}

// MonitorHandler serves the monitor's socket. It checks no caller: only understudy's user can open
// the socket, and handler-runner forwards only /metrics.
func MonitorHandler(metrics http.Handler, test func(context.Context) []ChannelTest) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", metrics)
	mux.HandleFunc("POST /api/v1/test-alerts", func(w http.ResponseWriter, r *http.Request) {
		reply(w, http.StatusOK, test(r.Context()))
	})
	return mux
}

// TestAlerts makes the monitor send a test message. c must come from NewSocketClient.
func (c *Client) TestAlerts(ctx context.Context) (results []ChannelTest, err error) {
	err = c.do(ctx, http.MethodPost, "https://monitor/api/v1/test-alerts", "the monitor", nil, &results)
	return results, err
}

// LogsRequest is the body of POST /api/v1/logs. The reply is a list of lines.
type LogsRequest struct {
	Since time.Time `json:"since"`
	Until time.Time `json:"until"`
}

// Logs returns the lines that a node's daemons have logged in a span of time.
func (c *Client) Logs(ctx context.Context, n cluster.Node, since, until time.Time) (lines []string, err error) {
	err = c.call(ctx, http.MethodPost, n, "logs", LogsRequest{since, until}, &lines)
	return lines, err
}

// RestartPostgres restarts PostgreSQL on a standby. It returns when the server has stopped.
func (c *Client) RestartPostgres(ctx context.Context, standby cluster.Node) error {
	return c.call(ctx, http.MethodPost, standby, "restart-postgres", struct{}{}, nil)
}
