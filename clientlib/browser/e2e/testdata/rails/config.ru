# Rails finds the application's root by this file.
