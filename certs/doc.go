// Package certs is the cluster's internal certificate authority. It creates the CA, issues node
// certificates, builds TLS configurations from them, and encodes join tokens.
package certs
