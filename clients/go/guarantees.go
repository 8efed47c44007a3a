package millrace

import (
	"errors"
	"fmt"
	"math"
	"strings"

	"millrace.example/clients/go/millracepb"
)

// The retention of new streams in a basin whose configuration has none, as in S2.
const omittedRetentionSecs = 7 * 24 * 3600

// guarantees are the part of a configuration that protects records. The zero value guarantees nothing.
type guarantees struct {
	// The largest value stands for no limit.
	retentionSecs, retentionBytes uint64
	// True for the storage classes that lose nothing if all disks are lost.
	isInObjectStorage bool
	isEncrypted       bool
}

// requestedGuarantees returns what the fields of config that are set request.
func requestedGuarantees(config *millracepb.StreamConfig, cipher Cipher) guarantees {
	result := guarantees{
		retentionSecs:     config.GetRetentionPolicy().GetAge(),
		retentionBytes:    config.GetRetentionBytes(),
		isInObjectStorage: isInObjectStorage(config.GetStorageClass()),
		isEncrypted:       cipher != millracepb.Cipher_CIPHER_UNSPECIFIED,
	}
	if config.GetRetentionPolicy().GetInfinite() != nil {
		result.retentionSecs = math.MaxUint64
	}
	return result
}

// existingGuarantees returns what a stream with this configuration from the server gets.
func existingGuarantees(config *millracepb.StreamConfig, cipher Cipher) guarantees {
	result := requestedGuarantees(config, cipher)
	if config.GetRetentionPolicy() == nil {
		result.retentionSecs = omittedRetentionSecs
	}
	if config == nil || config.RetentionBytes == nil {
		result.retentionBytes = UnlimitedBytes
	}
	return result
}

func isInObjectStorage(storageClass string) bool {
	return storageClass != "" && storageClass != "native"
}

// check fails if a resource gives less than g. It calls readExisting only if g requests anything.
func (g guarantees) check(resource string, readExisting func() (guarantees, error)) error {
	if g == (guarantees{}) {
		return nil
	}
	existing, err := readExisting()
	if failure, ok := errors.AsType[*Error](err); ok && failure.Code == ErrPermissionDenied {
		failure.Message += "; Ensure must read the existing configuration, to compare it with the requested one"
	}
	if err != nil {
		return err
	}
	var shortfalls []string
	if existing.retentionSecs < g.retentionSecs {
		shortfalls = append(shortfalls, fmt.Sprintf("its retention is %d seconds", existing.retentionSecs))
	}
	if existing.retentionBytes < g.retentionBytes {
		shortfalls = append(shortfalls, fmt.Sprintf("its size limit is %d bytes", existing.retentionBytes))
	}
	if g.isInObjectStorage && !existing.isInObjectStorage {
		shortfalls = append(shortfalls, "its storage class is native")
	}
	if g.isEncrypted && !existing.isEncrypted {
		shortfalls = append(shortfalls, "it has no cipher")
	}
	if len(shortfalls) == 0 {
		return nil
	}
	return localError(ErrAlreadyExists,
		"%s exists, but gives less than requested: %s; change its configuration, or request no more than it has",
		resource, strings.Join(shortfalls, ", and "))
}
