// Package binomial computes the log-likelihoods with which a G-test compares shares of trials. Counts need
// not be whole, and logarithms are natural.
package binomial

import "math"

// MaxLogLikelihood returns the log-likelihood of k hits in n trials if each has the probability k/n. It leaves
// out the binomial coefficient, which cancels in a ratio.
func MaxLogLikelihood(k, n float64) float64 {
	return term(k, n) + term(n-k, n)
}

// LogLikelihoodRatio returns how much better the probability k/n explains k hits in n trials than p does.
// The G statistic is twice the result.
func LogLikelihoodRatio(k, n, p float64) float64 {
	return term(k, p*n) + term(n-k, (1-p)*n)
}

// term returns count * ln(count/reference), or its limit of zero if there is nothing to count.
func term(count, reference float64) float64 {
	if count > 0 {
		return count * math.Log(count/reference)
	}
	return 0
}
