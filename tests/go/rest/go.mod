module millrace/tests/go/rest

go 1.27.0

require github.com/s2-streamstore/s2-sdk-go v0.32.0

require (
	github.com/google/uuid v1.6.0 // indirect
	github.com/klauspost/compress v1.21.1 // indirect
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/text v0.45.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)
