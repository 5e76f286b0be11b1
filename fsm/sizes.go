package fsm

import (
	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Size limits on untrusted input, in bytes unless noted.
const (
	// maxText bounds names and versions, and maxLine an intercept's message and hint.
	maxText = 512
	maxLine = 4096
	// maxResultText bounds a result's message and hint, which may quote the request.
	maxResultText = 1024

	maxClientBytes = 16 << 10
	maxAgentBytes  = 256 << 10
	maxSpecBytes   = 64 << 10
	maxNodeBytes   = 16 << 10
	// maxSandboxesBytes fits 2,000 pods of one node, where Kubernetes supports 110.
	maxSandboxesBytes = 128 << 10
	maxServerBytes    = 16 << 10
	maxReviewBytes    = 384 << 10
	maxSealedBytes    = 384 << 10
)

// checkSize rejects a message that exceeds limit bytes.
func (t *tx) checkSize(noun string, m proto.Message, limit int) *commandv1.Result {
	if size := proto.Size(m); size > limit {
		return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge, "%s of %d bytes is larger than %d", noun, size, limit)
	}
	return nil
}

func checkSealedSize(b []byte) *commandv1.Result {
	if len(b) > maxSealedBytes {
		return environmentSizeError(len(b), maxSealedBytes)
	}
	return nil
}

func environmentSizeError(size, limit int) *commandv1.Result {
	return withHint(invalid(
		"an environment of %d bytes is larger than %d", size, limit), "retry without the environment")
}

// checkLengths rejects values longer than maxText. Its arguments alternate between
// field names and values.
func checkLengths(pairs ...string) *commandv1.Result {
	for i := 0; i+1 < len(pairs); i += 2 {
		if len(pairs[i+1]) > maxText {
			return reject(commandv1.Code_CODE_INVALID_ARGUMENT, ReasonTooLarge,
				"%s of %d bytes is longer than %d", pairs[i], len(pairs[i+1]), maxText)
		}
	}
	return nil
}
