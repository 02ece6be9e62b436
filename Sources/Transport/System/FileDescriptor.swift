import Glibc

/// An owned file descriptor that is closed exactly once, when the value is destroyed.
public struct FileDescriptor: ~Copyable {
    /// The descriptor number for system calls. Do not close it or use it beyond the lifetime of this value.
    public let raw: Int32

    /// Takes ownership of an open descriptor.
    public init(adopting raw: Int32) { self.raw = raw }

    /// Gives up ownership without closing the descriptor. The caller must close the returned number.
    public consuming func release() -> Int32 {
        let raw = self.raw
        discard self
        return raw
    }

    deinit { _ = close(raw) }
}

/// The process's resource limits (see getrlimit(2)).
package enum ResourceLimits {
    /// Raises the soft limit on open files to the hard limit. Returns the resulting limit, or 0 if it cannot be read.
    @discardableResult
    package static func raiseOpenDescriptors() -> Int {
        var limit = rlimit()
        guard getrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit) == 0 else { return 0 }
        let wanted = limit.rlim_max
        if limit.rlim_cur < wanted {
            limit.rlim_cur = wanted
            _ = setrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit)
            _ = getrlimit(__rlimit_resource_t(RLIMIT_NOFILE.rawValue), &limit)
        }
        return Int(clamping: limit.rlim_cur)
    }
}
