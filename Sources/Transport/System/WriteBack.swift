import CEpoll
import Glibc

extension FileDescriptor {
    /// Starts to write a range of a file to the disk, and waits for the earlier ranges (sync_file_range(2)). This limits
    /// the file's dirty pages, but makes nothing durable. Returns false if a write has failed, with the reason in `errno`.
    package func writeBack(_ range: Range<Int>) -> Bool {
        // SYNC_FILE_RANGE_WAIT_BEFORE and SYNC_FILE_RANGE_WRITE
        let (wait, write): (UInt32, UInt32) = (1, 2)
        let isDone =
            sync_file_range(raw, range.lowerBound, range.count, write) == 0
            && (range.lowerBound == 0 || sync_file_range(raw, 0, range.lowerBound, wait) == 0)
        // Some sandboxes do not offer the call.
        return isDone || errno == ENOSYS || errno == EPERM
    }
}
