// Package dnsutil builds DNS responses and queries name servers through a dial function.
package dnsutil
