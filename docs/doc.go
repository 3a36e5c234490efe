// Package docs holds the documentation. Its tests generate the reference tables from the code,
// check links and numbers, and run the commands in the pages. See CONTRIBUTING.md.
package docs

//go:generate go test . -run ^TestGenerated$ -update
