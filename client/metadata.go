package client

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/serverpool"
)

// Metadata that trivet's own clients and servers exchange. Stock peers send
// and read none of it.
const (
	// RequestKey numbers a write so that the manager applies it once however
	// often it is sent: "<writer>/<number>/<lowest>".
	RequestKey = "trivet-request"
	// RevisionKey carries a revision of the replicated state, decimal. In a
	// request: answer from this revision or a later one. In response headers:
	// the revision that was answered from.
	RevisionKey = serverpool.RevisionKey
	// ConsistencyKey says how fresh a read has to be, see Consistency.
	ConsistencyKey = "trivet-consistency"
)

// Consistency says how fresh a read has to be.
type Consistency string

// The consistencies. The empty one leaves the choice to the server, which
// means Default.
const (
	// Stale is what the asked server has, however old. It works without a
	// leader.
	Stale Consistency = "stale"
	// Default is at least what this client has seen before.
	Default Consistency = "default"
	// Linearizable is at least every write acknowledged before the read.
	Linearizable Consistency = "linearizable"
)

// ParseConsistency reads the name of a consistency; "" is allowed.
func ParseConsistency(name string) (Consistency, error) {
	names := []string{string(Stale), string(Default), string(Linearizable)}
	switch c := Consistency(name); c {
	case "", Stale, Default, Linearizable:
		return c, nil
	}
	hint := "use one of: stale, default, linearizable"
	if near := config.Closest(name, names); near != "" {
		hint = fmt.Sprintf("did you mean %s?", near)
	}
	return "", errs.New(codes.InvalidArgument, "USAGE", "unknown consistency %q", name).WithHint("%s", hint)
}

type consistencyKey struct{}

// WithConsistency makes calls under the returned context ask for c, whatever
// their Pool asks for by default.
func WithConsistency(ctx context.Context, c Consistency) context.Context {
	return context.WithValue(ctx, consistencyKey{}, c)
}

// outgoing adds what every call of the pool carries.
func (p *Pool) addConsistency(ctx context.Context) context.Context {
	consistency := p.opts.Consistency
	if c, ok := ctx.Value(consistencyKey{}).(Consistency); ok {
		consistency = c
	}
	if consistency != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, ConsistencyKey, string(consistency))
	}
	return ctx
}
