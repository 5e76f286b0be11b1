//go:build linux

// Package rbac asks the Kubernetes API server what a user may do.
//
// Every decision comes from a SubjectAccessReview. That API cannot enumerate grants, so
// the package also watches roles and bindings to learn which reviews are worth making, and
// who needs the right to log in.
package rbac
