package actor

import "errors"

var (
	// ErrFull indicates that a message was rejected because the mailbox is full.
	ErrFull = errors.New("mailbox is full")

	// ErrStopped indicates that the actor or group is stopping or has stopped, or
	// that the Ref is the zero value. The message was rejected or, for Ask, will not
	// be answered.
	ErrStopped = errors.New("actor is stopped")

	// ErrFailed is returned by Ask if the actor failed while handling the message,
	// and by Ref.Err if the actor exceeded its restart limit.
	ErrFailed = errors.New("actor failed")

	// ErrQuarantined indicates that a message was rejected because the actor keeps failing and
	// has been set aside.
	ErrQuarantined = errors.New("actor is quarantined")

	// ErrHung is returned by Shutdown if an actor is hung, and so may never stop.
	ErrHung = errors.New("an actor is hung")

	// ErrInsideActor indicates a blocking call from Start or Handle. Use a worker
	// instead.
	ErrInsideActor = errors.New("blocking call inside an actor")

	// ErrOutsideActor indicates that a Ctx was used as a Parent outside its actor's
	// Start and Handle methods.
	ErrOutsideActor = errors.New("actor context used outside its actor")
)

var errGoexit = errors.New("goroutine ended by runtime.Goexit")
