package raftcache

import (
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "raftcache/v1"
)

// Reason is the stable name of an error. Test for it with errors.Is, as in errors.Is(err, ErrNotFound). For a reason that
// has no constant, convert its name, as in Reason("CROSS_SLOT"). See docs/reference/errors.md for the server's reasons.
type Reason string

// These are the reasons that applications usually handle.
const (
	ErrNotFound         Reason = "NOT_FOUND"         // The key passed to Get does not exist.
	ErrConditionFailed  Reason = "CONDITION_FAILED"  // A condition of Put or Delete did not hold.
	ErrNotAcquired      Reason = "LOCK_NOT_ACQUIRED" // The context was done before Lock acquired the lock.
	ErrClosed           Reason = "CLIENT_CLOSED"     // The client has been closed.
	ErrConfig           Reason = "CONFIG"            // The URL, or a file that it refers to, is invalid.
	ErrOutcomeUnknown   Reason = "OUTCOME_UNKNOWN"   // The write may have been applied. Matches every Error that is not Definite.
	ErrUnavailable      Reason = "UNAVAILABLE"       // No node was able to serve the call.
	ErrCompacted        Reason = "COMPACTED"         // The events after a watcher's position are no longer available.
	ErrLeaseExpired     Reason = "LEASE_EXPIRED"     // The lease or lock has ended.
	ErrFenced           Reason = "FENCED"            // The write's guard is outdated, because the lock has had a newer holder.
	ErrUnauthenticated  Reason = "UNAUTHENTICATED"   // The credentials are missing, wrong or revoked.
	ErrPermissionDenied Reason = "PERMISSION_DENIED" // The user does not have a required permission.
)

func (r Reason) Error() string { return string(r) }

// Error is the type of all errors that this package returns. If a call failed because its context was done, the Error
// wraps the context's error.
type Error struct {
	Reason  Reason
	Message string
	// Definite is true if the call had no effect and never will. If it is false, the write may have been applied
	// or may still be applied later.
	Definite bool

	retryable bool
	noReply   bool // The error comes from the gRPC library, and not from a node.
	cause     error
}

func (e *Error) Error() string {
	text := fmt.Sprintf("raftcache: %s: %s", e.Reason, e.Message)
	if !e.Definite {
		text += " (the write may have been applied)"
	}
	return text
}

// Is reports whether target is the error's reason, or is ErrOutcomeUnknown and the error is not definite.
func (e *Error) Is(target error) bool {
	if target == ErrOutcomeUnknown {
		return !e.Definite
	}
	return target == e.Reason
}

// Unwrap returns the error of the context that ended the call, or nil.
func (e *Error) Unwrap() error { return e.cause }

func newError(reason Reason, format string, args ...any) *Error {
	return &Error{Reason: reason, Message: fmt.Sprintf(format, args...), Definite: true}
}

func errorFromDetail(detail *pb.ErrorDetail) *Error {
	return &Error{Reason: Reason(detail.Reason), Message: detail.Message, Definite: detail.Definite, retryable: detail.Retryable}
}

func errorFromStatus(err error, trailer metadata.MD) *Error {
	field := func(name string) string { return strings.Join(trailer.Get("raftcache-"+name), "") }
	message := status.Convert(err).Message()
	if reason := field("reason"); reason != "" {
		return &Error{Reason: Reason(reason), Message: message, Definite: field("definite") == "true", retryable: field("transient") == "true"}
	}
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal, codes.Unknown:
		return &Error{Reason: ErrUnavailable, Message: message, retryable: true, noReply: true}
	default:
		return &Error{Reason: "INTERNAL", Message: err.Error()}
	}
}
