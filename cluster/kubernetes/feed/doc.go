// Package feed copies Kubernetes objects into a server's memory.
//
// An informer would hold a whole list before it trims one object. A [Feed] instead reads
// pages, and trims each object as it arrives.
package feed
