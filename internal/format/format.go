// Package format refuses stored data that a newer build of trivet has written.
//
// Every stored format has a version. Data that records none has version 1. A change that earlier
// builds would misread, or would lose by writing the data again, needs a new version and a migration.
package format

import (
	"errors"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// ErrNewer is wrapped by the errors of [Check]. Such data is not damaged, and must be left as it is.
var ErrNewer = errors.New("was written by a newer trivet")

// Check returns an error if the version found in what, such as "the backup a.tar", is above the one supported.
func Check(what string, found, supported int) error {
	if found <= supported {
		return nil
	}
	// The remedy is not a hint, because logs and statuses show only the message.
	return errs.Errorf(codes.FailedPrecondition, "%s %w: it has version %d, and this build reads up to version %d; upgrade trivet",
		what, ErrNewer, found, supported)
}
