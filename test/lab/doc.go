// Package lab runs complete Debian machines with systemd, journald and D-Bus on this host. They
// test what only a real machine can show: unit files, drop-ins, boots and power cuts. The package
// needs root, debootstrap and systemd-nspawn; "packaging/setup test" installs the last two.
//
// A lab has its own PID, mount and network namespaces. Its machines share one isolated bridge.
// Nothing in a lab outlives the process that created it, however that process ends.
package lab
