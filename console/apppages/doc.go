// Package apppages provides the console's pages about the user's application: the service map
// and the requests of a workload.
//
// They show the rows of the module requests that the nodes let the user read. Names, routes and
// statuses come from the network, so they appear only as escaped text.
package apppages
