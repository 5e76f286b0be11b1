// Package httppath turns the paths of requests into routes, such as /orders/{id}.
//
// A path that matches one of a workload's [Templates] has that template for its route. Otherwise each
// segment becomes one of these:
//
//	warenkorb   itself, decoded, if it consists of words of some language
//	{id}        if it is plainly a value: a number, a UUID, an e-mail address, or one of many tokens
//	{~3fa9}     a label, if it may be either a secret or the name of a route
//
// Labels keep routes apart without storing their secrets. [Regexp] leads from a route back to its paths.
package httppath
