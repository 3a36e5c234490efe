// Command monitor sends alerts, and serves metrics, the dashboard and remote commands.
package main

import (
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/monitor"
)

func main() { daemon.Main("monitor", monitor.Run) }
