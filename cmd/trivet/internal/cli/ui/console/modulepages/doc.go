// Package modulepages provides the console's pages about modules and what they record: the
// built-in ones, rollouts, watches, profiles and SQL.
//
// Every read from the nodes is audited and can be expensive, so only the pages that ask
// the servers, or show one watch, refresh by themselves.
package modulepages
