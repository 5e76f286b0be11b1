// Package files brings a container's environment and volumes to the local machine for
// "trivet intercept" and "trivet run".
//
// As a precaution, well-known variables and volumes that could run code locally or hide the
// user's own are left out unless a flag names them. Every omission is reported.
package files
