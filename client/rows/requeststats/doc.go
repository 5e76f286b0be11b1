// Package requeststats computes rates, errors and latencies from the rows of the built-in
// module requests, and finds the causes of what is wrong.
//
// [Read] returns one [Report]. A [View] returns a series of them, and reads each row once.
//
// A request belongs to the time at which it began, and counts as often as its row's weight.
// Memory does not depend on the number of rows. Where there are too many routes, peers or
// pods, the entries with the least traffic and the fewest failures are combined under [Other].
//
// The diagnosis works on samples of each route's requests, and on the state of pods. symptom.go finds
// requests that have become bad, chain.go follows them along their calls, the rules in rules.go and
// rules_pod.go name the cause, and describe.go puts it into words. No rule names an application.
//
// Text in a report comes from the network. It is valid UTF-8 of bounded length, but can
// hold control characters and markup.
package requeststats
