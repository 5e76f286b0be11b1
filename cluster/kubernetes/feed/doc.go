// Package feed copies Kubernetes objects into a server's memory, within bounds.
//
// Anyone who may create an object chooses its size, without a grant from trivet. An informer
// would hold a whole list before it trims one object, and would keep any number of them. A
// [Feed] instead reads pages of a bounded size, trims each object as it arrives, and charges
// what remains to the object's namespace.
//
// A namespace may use as much memory as remains free, so it never gets more than half. An
// object beyond that is reduced to a stub, until it changes or its namespace has room again.
// The number of a namespace's stubs is limited too.
// Objects without a namespace come from administrators and are always kept.
package feed
