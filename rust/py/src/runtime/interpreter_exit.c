// Parks a daemon thread that CPython ends below this extension; see interpreter_exit.rs.
//
// A drop guard cannot do that: calls into Python are declared not to unwind, so the compiler gives
// them no landing pad. But in every frame that has cleanup to do, Rust's unwinding first asks the
// runtime for that frame's table. build.rs has the linker send those requests here.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

// The function lost its underscore in Python 3.13.
int Py_IsFinalizing(void) __attribute__((weak));
int _Py_IsFinalizing(void) __attribute__((weak));

void *__real__Unwind_GetLanguageSpecificData(void *context);

void *__wrap__Unwind_GetLanguageSpecificData(void *context) {
    int (*is_finalizing)(void) = Py_IsFinalizing ? Py_IsFinalizing : _Py_IsFinalizing;
    // The main thread runs the finalization, so it can only be unwinding from a panic.
    if (is_finalizing && is_finalizing() && syscall(SYS_gettid) != getpid()) {
        for (;;) {
            pause();
        }
    }
    return __real__Unwind_GetLanguageSpecificData(context);
}
