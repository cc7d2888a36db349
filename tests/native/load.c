/* load.c - Load a shared library in the way that Python imports an extension module.
 *
 * Code that works in an executable can fail here. For example, musl cannot load a library whose
 * thread-local variables use the initial-exec model. */
#include <dlfcn.h>
#include <stdio.h>

int main(int argc, char **argv)
{
    if (argc == 2 && dlopen(argv[1], RTLD_NOW) != nullptr)
        return 0;
    fprintf(stderr, "%s\n", argc == 2 ? dlerror() : "usage: load LIBRARY");
    return 1;
}
