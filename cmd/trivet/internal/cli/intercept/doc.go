// Package intercept implements "trivet intercept" and "trivet stop", and the parts that
// "trivet run" and "trivet catch" share with them.
package intercept
