Add-Type 'public class Shop {
    [System.Runtime.CompilerServices.MethodImpl(System.Runtime.CompilerServices.MethodImplOptions.NoInlining)]
    public static int PriceBasket() { return System.Numerics.BigInteger.Pow(10, 20000).ToString().Length; }
    public static void Serve() { while (PriceBasket() > 0) {} }
}' -OutputAssembly /mnt/Shop.dll
Add-Type -Path /mnt/Shop.dll
[Shop]::Serve()
