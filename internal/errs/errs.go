// Package errs defines user-facing errors, which have a gRPC code, a reason, a
// message and an optional hint.
//
// Most errors come from [Errorf], and their reason is the name of their code. [New]
// is for the few errors that a caller handles differently from other errors with that code.
// Their reasons are stable, and docs/reference/reasons.md lists them all.
//
// Servers convert errors with [Status] and clients convert them back with [From], so
// no code needs to inspect error text.
package errs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/lazyregexp"
	"trivet/internal/runtime/panics"
)

// Domain is the google.rpc.ErrorInfo domain of trivet's errors.
const Domain = "trivet"

// maxStatusBytes bounds each text of a status, which travels in headers.
const maxStatusBytes = 4 << 10

// Error is a user-facing error. Create one with [Errorf] or [New].
type Error struct {
	// Code is the gRPC status code.
	Code codes.Code
	// Reason is an UPPER_SNAKE_CASE identifier for programs to match. It is never empty.
	Reason string
	// Message describes the failure in one line.
	Message string
	// Hint optionally suggests a remedy in one line.
	Hint string
	// RetryAfter, if positive, is how long the client should wait before retrying.
	RetryAfter time.Duration
	// Meta holds additional details, such as the leader's address.
	Meta map[string]string

	cause error
}

// Errorf returns an Error without a specific reason. Its message is formatted as by
// [fmt.Errorf].
func Errorf(code codes.Code, format string, args ...any) *Error {
	return New(code, "", format, args...)
}

// New is like [Errorf], but sets the reason unless it is empty.
func New(code codes.Code, reason, format string, args ...any) *Error {
	if reason == "" {
		reason = CodeName(code)
	}
	err := fmt.Errorf(format, args...)
	return &Error{Code: code, Reason: reason, Message: err.Error(), cause: errors.Unwrap(err)}
}

// ReasonBug is the reason of the errors from [Bug].
const ReasonBug = "BUG"

// Bug returns the error for work that ended in a recovered panic. Its code is Internal, which
// clients do not retry, because every server runs the same code.
func Bug(panicked error) *Error {
	return New(codes.Internal, ReasonBug, "internal error: %w", panicked).
		WithHint("this is a bug in trivet; please report it with the stack from the log of the server or node")
}

// shorten returns s as valid UTF-8, without its middle if it is longer than maxStatusBytes.
func shorten(s string) string {
	if len(s) > maxStatusBytes {
		s = s[:maxStatusBytes/2] + "..." + s[len(s)-maxStatusBytes/2:]
	}
	return strings.ToValidUTF8(s, "?")
}

var wordBoundary = lazyregexp.New(`([a-z])([A-Z])`)

// CodeName returns the name of code in UPPER_SNAKE_CASE, such as NOT_FOUND.
func CodeName(code codes.Code) string {
	return strings.ToUpper(wordBoundary.ReplaceAllString(code.String(), "${1}_${2}"))
}

// WithHint returns a copy of e with the hint set.
func (e *Error) WithHint(format string, args ...any) *Error {
	c := *e
	c.Hint = fmt.Sprintf(format, args...)
	return &c
}

// WithRetry returns a copy of e that asks the client to retry after d.
func (e *Error) WithRetry(d time.Duration) *Error {
	c := *e
	c.RetryAfter = d
	return &c
}

// WithMeta returns a copy of e with the metadata key set to value.
func (e *Error) WithMeta(key, value string) *Error {
	c := *e
	c.Meta = make(map[string]string)
	maps.Copy(c.Meta, e.Meta)
	c.Meta[key] = value
	return &c
}

// Error returns the message without the hint.
func (e *Error) Error() string { return e.Message }

// Unwrap returns the error that was wrapped with %w, if any.
func (e *Error) Unwrap() error { return e.cause }

// GRPCStatus returns e as a gRPC status with ErrorInfo and RetryInfo details.
func (e *Error) GRPCStatus() *status.Status {
	s := status.New(e.Code, shorten(e.Message))
	info := &errdetails.ErrorInfo{Reason: e.Reason, Domain: Domain, Metadata: make(map[string]string)}
	if e.Hint != "" {
		info.Metadata["hint"] = shorten(e.Hint)
	}
	for k, v := range e.Meta {
		info.Metadata[k] = shorten(v)
	}
	details := []protoadapt.MessageV1{info}
	if e.RetryAfter > 0 {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(e.RetryAfter)})
	}
	// If the details cannot be attached, the plain status is still correct.
	if d, err := s.WithDetails(details...); err == nil {
		return d
	}
	return s
}

// Status converts err for returning from a gRPC handler. An Error or status keeps
// its code and details, a context error gets the matching code, and any other error
// becomes Internal. Texts of more than 4 KiB lose their middle.
func Status(err error) error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e.GRPCStatus().Err()
	}
	if panics.Is(err) {
		return Bug(err).GRPCStatus().Err()
	}
	s, ok := status.FromError(err)
	switch {
	case ok:
	case errors.Is(err, context.Canceled):
		s = status.New(codes.Canceled, err.Error())
	case errors.Is(err, context.DeadlineExceeded):
		s = status.New(codes.DeadlineExceeded, err.Error())
	default:
		s = status.New(codes.Internal, err.Error())
	}
	short := s.Proto()
	short.Message = shorten(short.GetMessage())
	return status.ErrorProto(short)
}

// PlainStatus is like [Status] for peers that show only a status's message, as upstream
// Telepresence and Tricorder programs do. It moves the hint to the end of the message.
func PlainStatus(err error) error {
	if e := From(err); e != nil && e.Hint != "" {
		plain := *e
		plain.Message, plain.Hint, plain.Meta = e.Message+"; "+e.Hint, "", maps.Clone(e.Meta)
		delete(plain.Meta, "hint")
		err = &plain
	}
	return Status(err)
}

// From converts any error, including one received over gRPC, to an Error. It
// returns nil if err is nil.
func From(err error) *Error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	if panics.Is(err) {
		return Bug(err)
	}
	s, ok := status.FromError(err)
	if !ok {
		switch {
		case errors.Is(err, context.Canceled):
			return Errorf(codes.Canceled, "%w", err)
		case errors.Is(err, context.DeadlineExceeded):
			return Errorf(codes.DeadlineExceeded, "%w", err)
		}
		return Errorf(codes.Unknown, "%w", err)
	}
	out := &Error{Code: s.Code(), Reason: CodeName(s.Code()), Message: s.Message(), cause: err}
	for _, d := range s.Details() {
		switch d := d.(type) {
		case *errdetails.ErrorInfo:
			out.Reason = cmp.Or(d.GetReason(), out.Reason)
			out.Meta = d.GetMetadata()
			out.Hint = d.GetMetadata()["hint"]
		case *errdetails.RetryInfo:
			// The peer may send a negative delay.
			out.RetryAfter = max(0, d.GetRetryDelay().AsDuration())
		}
	}
	return out
}

// Code returns the gRPC code of err, or OK if err is nil.
func Code(err error) codes.Code {
	if err == nil {
		return codes.OK
	}
	return From(err).Code
}

// Reason returns the reason of err, or "" if err is nil.
func Reason(err error) string {
	if err == nil {
		return ""
	}
	return From(err).Reason
}

// KeyNoPolicies is set in the Meta of a denial if the cluster has no policies at all, as before a restore.
const KeyNoPolicies = "noPolicies"
