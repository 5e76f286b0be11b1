package strict

// AwaitSample waits for the sample in progress, if there is one. A sample can outlast the call that it
// saw blocked, and its finding would end the process if it were no longer redirected.
func AwaitSample() {
	sampling.Lock()
	defer sampling.Unlock()
}

// Sample takes one sample.
var Sample = sample
