// Package httpfilter defines which HTTP requests an intercept selects.
//
// A filter has the header_filters and path_filters of the Telepresence contract. A
// request matches if it satisfies every header and, if there are paths, one of them.
//
// A header value is compared with the first field of that name. If it contains a
// regular expression metacharacter, it is an unanchored RE2 expression. The contract
// has no field for methods or routing keys, so [MethodHeader] and [KeyHeader] stand in.
//
// A path is compared with the decoded request path, without the query. It may start with
// ":path-equal:", ":path-prefix:" or ":path-regex:". Otherwise it must equal the
// request path, with * standing for any text. An expression can ask for the labels of a route; see
// [httppath.Regexp].
//
// A browser gets a routing key as a cookie, by opening one of the [Links].
//
// [Shape] analyzes filters without package regexp, whose behavior may differ between
// Go versions, so the replicated state machine can use it. [Filter] matches requests.
package httpfilter
