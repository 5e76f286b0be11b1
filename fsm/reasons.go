package fsm

// Reasons for rejecting a command. They are stable, so clients may depend on them.
const (
	ReasonTooLarge           = "TOO_LARGE"
	ReasonStaleTerm          = "STALE_TERM"
	ReasonConflict           = "CONFLICT"
	ReasonIdentityDenied     = "IDENTITY_DENIED"
	ReasonRequestReused      = "REQUEST_REUSED"
	ReasonRequestForgotten   = "REQUEST_FORGOTTEN"
	ReasonDedupeFull         = "BACKPRESSURE"
	ReasonSessionNotFound    = "SESSION_NOT_FOUND"
	ReasonInterceptNotFound  = "INTERCEPT_NOT_FOUND"
	ReasonInterceptExists    = "INTERCEPT_EXISTS"
	ReasonInterceptConflict  = "INTERCEPT_CONFLICT"
	ReasonUpstreamNotAllowed = "UPSTREAM_NOT_ALLOWED"
	ReasonWorkloadNotFound   = "WORKLOAD_NOT_FOUND"
	ReasonTokenInvalid       = "TOKEN_INVALID"
	ReasonTokenUsed          = "TOKEN_USED"
	ReasonPolicyDenied       = "POLICY_DENIED"
	ReasonModuleNotFound     = "MODULE_NOT_FOUND"
	ReasonQuestionEnded      = "QUESTION_ENDED"
)
