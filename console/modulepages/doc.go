// Package modulepages provides the console's pages about modules: the built-in ones, rollouts,
// live rows, counters, charts, histograms, profiles and SQL.
//
// Every read from the nodes is audited and can be expensive, so only the pages that ask
// the servers, and the live rows, refresh by themselves.
package modulepages
